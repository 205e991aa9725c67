"""Ways to break effectlog in a program's processes, to prove that the oracle notices."""

from __future__ import annotations

SABOTAGES = {}
