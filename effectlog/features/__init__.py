"""The features that are built on the core, one folder each.

A feature's ``rules.py`` is pure, runs inside the store's transaction, and gives the core one ``Feature``.
The core calls a feature's other modules by name, so that the order of an effect's steps is written in one
place. Commands and rows are defined in ``effectlog.store``, because every store has to know them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec import Struct

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from effectlog.store.commands import Command, Outcome
    from effectlog.store.working_set import RowsNeeded, WorkingSet


class Feature(Struct, frozen=True):
    """A feature's additions to the store. ``FEATURES`` in ``store/rules/execute.py`` lists all of them."""

    rules: Mapping[type, Callable[[WorkingSet, Any], Outcome]]
    """The rule that decides each of the feature's commands."""
    needs: Callable[[RowsNeeded, Command], None]
    """Adds the rows to lock and load for one of the feature's commands. Ignores other commands."""
    columns: Mapping[str, Callable[[Any], tuple[Any, ...]]] = {}
    """For each SQL statement that writes the feature's rows, converts a row to its column values."""
    crash_points: Mapping[type, str] = {}
    """The commands around which ``crash_matrix`` crashes a run, with their names in its report."""
