"""What the manual of the last release offers, and this build has given up on purpose."""

from __future__ import annotations

from collections.abc import Iterable

BREAKS: dict[str, str] = {}
"""Maps the start of a test's finding to the words of its step in docs/operations/upgrading.md."""


def unlisted(findings: Iterable[str]) -> list[str]:
    return [finding for finding in findings if not finding.startswith(tuple(BREAKS))]
