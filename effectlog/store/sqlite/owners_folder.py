"""Manages the folder next to a SQLite database that holds the lock files of run owners.

A user with write access to the folder could make live workers appear dead. The folder must therefore belong
to the database file's owner or to root, and be writable only by users who can write the database. Lock files
are opened relative to the checked folder, never through a symlink.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from effectlog.errors import StoreError

if TYPE_CHECKING:
    from collections.abc import Iterator

_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH


class _Rights(NamedTuple):
    """The owner, group and permission bits of the database file."""

    uid: int
    gid: int
    mode: int

    def hand_on(self, descriptor: int, mode: int) -> None:
        """Give the database's users access to this file, as SQLite does for its own side files."""
        with contextlib.suppress(OSError):
            os.fchown(descriptor, self.uid if os.geteuid() == 0 else -1, self.gid)
        if os.fstat(descriptor).st_gid != self.gid:
            mode &= ~stat.S_IRWXG  # Grant nothing to a group that isn't the database file's group.
        os.fchmod(descriptor, mode)


def _rights_of(store: str | None) -> _Rights:
    with contextlib.suppress(OSError):
        if store is not None:
            found = Path(store).stat()
            return _Rights(found.st_uid, found.st_gid, found.st_mode & 0o666)
    return _Rights(os.geteuid(), os.getegid(), 0o600)


class OwnersFolder:
    """Creates, opens and removes a store's folder of lock files."""

    def __init__(self, path: str, store: str | None) -> None:
        self._path = Path(path)
        self._store = store

    def __str__(self) -> str:
        return str(self._path)

    @contextlib.contextmanager
    def opened(self, *, make: bool = False) -> Iterator[int]:
        """Yield the folder's descriptor. Raises FileNotFoundError, or StoreError for an unsafe folder."""
        rights = _rights_of(self._store)
        if make:
            self._make(rights)
        try:
            folder = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            raise
        except PermissionError as error:
            raise self._not_writable() from error
        except OSError as error:
            if error.errno in (errno.ENOTDIR, errno.ELOOP):
                self._refuse("is not a folder, or is a symlink")
            raise StoreError(f"{self._path} can't be opened: {error.strerror}", transient=True) from error
        try:
            self._check(os.fstat(folder), rights)
            yield folder
        finally:
            os.close(folder)

    def _make(self, rights: _Rights) -> None:
        if self._path.exists():
            return
        if os.geteuid() not in (rights.uid, 0):
            raise StoreError(
                f"{self._path} does not exist, and only the owner of the store's file can create it: make "
                "the file writable for the other users, then open the log once as its owner",
                transient=False,
            )
        try:
            self._path.mkdir(0o700)
        except FileExistsError:
            return
        except PermissionError as error:
            raise self._not_writable() from error
        # The folder is still private to this user, so no other user can have tampered with it.
        folder = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            rights.hand_on(folder, rights.mode | (rights.mode & 0o444) >> 2)
        finally:
            os.close(folder)

    def _check(self, found: os.stat_result, rights: _Rights) -> None:
        if found.st_uid not in (rights.uid, 0):
            self._refuse("belongs to another user than the store's file")
        writers = found.st_mode & _OTHERS_WRITE
        if writers & ~rights.mode or (writers & stat.S_IWGRP and found.st_gid != rights.gid):
            self._refuse("may be written by more users than the store's file")

    def _refuse(self, what: str) -> NoReturn:
        raise StoreError(
            f"{self._path} {what}, so another user could make live workers look dead. Find out who created "
            "it, stop all workers, remove it, and start again: effectlog recreates it correctly",
            transient=False,
        )

    def _not_writable(self) -> StoreError:
        return StoreError(
            f"{self._path} can't be written by this user, so this process can't show that it is alive; give "
            "the folder the same owner, group and rights as the store's file",
            transient=False,
        )

    def create(self, folder: int, name: str) -> int:
        """Create a file in the folder with the database's permissions. Return a writable descriptor."""
        flags = os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(name, dir_fd=folder)
            descriptor = os.open(name, flags, 0o600, dir_fd=folder)
        except PermissionError as error:
            raise self._not_writable() from error
        rights = _rights_of(self._store)
        rights.hand_on(descriptor, rights.mode)
        return descriptor

    def remove(self, name: str) -> None:
        """Remove a lock file. Remove the folder too if it is empty and the store has only one user."""
        with contextlib.suppress(OSError, StoreError), self.opened() as folder:
            os.unlink(name, dir_fd=folder)
        with contextlib.suppress(OSError):
            if not _rights_of(self._store).mode & _OTHERS_WRITE:
                self._path.rmdir()

    def make_if_shared(self) -> None:
        """Create the folder if other users can write the database, because they can't create it."""
        rights = _rights_of(self._store)
        with contextlib.suppress(OSError, StoreError):
            if rights.mode & _OTHERS_WRITE:
                self._make(rights)
