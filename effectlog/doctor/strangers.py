"""Reports database sessions of other programs that block workers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping


def foreign_lock_problems(store: Mapping[str, Any]) -> list[str]:
    """Return a problem message for each foreign lock that prevents workers from claiming a task's runs."""
    return [
        f"no run of {row['task']} is claimed: a session of the role {row['role']} holds the lock that "
        f"workers need to claim runs. End the session with pg_terminate_backend({row['pid']}), and let only "
        "workers connect to the database"
        for row in store.get("turns_of_strangers", [])
    ]
