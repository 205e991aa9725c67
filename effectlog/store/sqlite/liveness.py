"""Detects dead run owners on one machine: each live owner holds an ``flock`` on its own file.

The kernel releases the lock when the process exits for any reason, but not when the process is suspended. An
``flock`` belongs to the open file, so two owners in one process see each other's locks, unlike with
``lockf``. A lock file is locked before it is renamed into place, so an unlocked file proves that its owner is
dead. A missing file may just have been cleaned up, so it proves an owner dead only after a reboot.

The lock files are in a folder next to the database, managed by ``OwnersFolder``. Owner names come from
database rows, so a name that isn't in effectlog's format is never used as a path.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import sys
from typing import TYPE_CHECKING
from weakref import WeakSet

from effectlog.errors import StoreError
from effectlog.store.sqlite.owners_folder import OwnersFolder

if sys.platform != "win32":
    import fcntl

if TYPE_CHECKING:
    from effectlog.store.protocol import Liveness

_TRIES = 100
_OWNER = re.compile(r"[0-9a-f]{32}")
_LOOK = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_CLOEXEC", 0)


def liveness_beside(path: str) -> Liveness:
    """Return the liveness checker for a database file. Windows has no flock and relies on leases alone."""
    if sys.platform == "win32":
        return NoLiveness()
    return FlockLiveness(f"{path}-owners", store=path)


def has_live_owner(path: str) -> bool:
    """Whether a live process owns runs in this database file or could claim runs at any moment."""
    if sys.platform == "win32":
        return False
    with contextlib.suppress(FileNotFoundError), OwnersFolder(f"{path}-owners", path).opened() as folder:
        owners = os.listdir(folder)  # noqa: PTH208 - pathlib takes no descriptor
        return not all(_is_dead(folder, owner, missing=True) for owner in owners)
    return False


_holders: WeakSet[FlockLiveness] = WeakSet()


def _abandon_all() -> None:
    for holder in list(_holders):
        holder.abandon()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_abandon_all)


def share_folder(path: str) -> None:
    """Create the owners folder of a multi-user store, which only the file's owner or root can do."""
    if sys.platform != "win32":
        OwnersFolder(f"{path}-owners", path).make_if_shared()


class NoLiveness:
    """The fallback without lock files: an owner keeps its runs until lease expiry or a reboot."""

    async def hold(self, owner: str) -> None:
        """Do nothing."""

    async def drop(self, owner: str) -> None:
        """Do nothing."""

    async def dead(self, owners: frozenset[str], *, rebooted: bool = False) -> frozenset[str]:
        return owners if rebooted else frozenset()

    async def forget(self, owner: str) -> None:
        """Do nothing."""


class FlockLiveness:
    """Keeps one locked file per run owner, in a folder next to the database."""

    def __init__(self, folder: str, *, store: str | None = None) -> None:
        self._folder = OwnersFolder(folder, store)
        self._held: dict[str, int] = {}
        _holders.add(self)

    def abandon(self) -> None:
        """Close the lock files in a forked child, where they would make a dead parent appear alive."""
        for descriptor in self._held.values():
            with contextlib.suppress(OSError):
                os.close(descriptor)
        self._held.clear()

    async def hold(self, owner: str) -> None:
        if not _OWNER.fullmatch(owner):
            raise StoreError(f"{owner!r} is not a valid owner name: use 32 hex digits, like UUID.hex")
        for _ in range(_TRIES):
            try:
                with self._folder.opened(make=True) as folder:
                    self._held[owner] = self._put_in_place(folder, owner)
            except FileNotFoundError:
                continue  # The last remaining owner has just exited and removed the folder.
            except OSError as error:
                raise StoreError(
                    f"can't create a worker's lock file in {self._folder}: {error}", transient=True
                ) from error
            return
        raise StoreError(f"{self._folder} can't be created or keeps being removed; check its parent folder")

    def _put_in_place(self, folder: int, owner: str) -> int:
        fresh = f".{owner}"
        descriptor = self._folder.create(folder, fresh)
        try:
            # The new file should be unlocked. If it isn't, fail rather than block forever.
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.rename(fresh, owner, src_dir_fd=folder, dst_dir_fd=folder)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    async def drop(self, owner: str) -> None:
        descriptor = self._held.pop(owner, None)
        if descriptor is not None:
            self._folder.remove(owner)
            os.close(descriptor)

    async def forget(self, owner: str) -> None:
        if _OWNER.fullmatch(owner):
            self._folder.remove(owner)

    async def dead(self, owners: frozenset[str], *, rebooted: bool = False) -> frozenset[str]:
        others = owners - self._held.keys()
        try:
            with self._folder.opened() as folder:
                return frozenset(owner for owner in others if _is_dead(folder, owner, missing=rebooted))
        except FileNotFoundError:
            return others if rebooted else frozenset()


def _is_dead(folder: int, owner: str, *, missing: bool) -> bool:
    """Whether the owner's lock is free. Return ``missing`` if the owner has no lock file."""
    if not _OWNER.fullmatch(owner):
        return missing
    try:
        descriptor = os.open(owner, os.O_RDONLY | _LOOK, dir_fd=folder)  # May be another user's file.
    except FileNotFoundError:
        return missing
    except OSError:
        return False
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            return False
        # Use a shared lock, so that two concurrent checks don't mistake each other for the owner.
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    finally:
        os.close(descriptor)
    return True
