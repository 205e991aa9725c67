"""The demo, which kills a real worker in three scenarios and counts the resulting charges.

A destination and two workers run as separate processes. The demo uses only the public API and the command
line, and the core does not depend on it. The demo never leaves a process or file behind.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from effectlog.demo.runner import Outcome


def run_demo(*, quiet: bool = False) -> list[Outcome]:
    """Run all three scenarios and return their outcomes. Also print the outcomes, unless ``quiet`` is set."""
    import asyncio  # noqa: PLC0415 - the demo's child processes import this package but don't need this

    from effectlog.demo.runner import play_all  # noqa: PLC0415

    return asyncio.run(play_all(quiet=quiet))
