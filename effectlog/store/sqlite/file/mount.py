"""Detects whether a folder is on a file system that other machines may share."""

from __future__ import annotations

import os
import re
from pathlib import Path

MOUNT_TABLE = Path("/proc/self/mountinfo")

# SQLite's locks and shared memory can't be trusted between hosts
# (https://sqlite.org/wal.html: "WAL does not work over a network filesystem").
_SHARED = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "virtiofs", "afs", "ceph", "lustre", "gpfs", "glusterfs"}
    | {"beegfs", "fhgfs", "orangefs", "pvfs2", "wekafs", "panfs", "coda", "vboxsf", "vmhgfs", "prl_fs"}
)
# FUSE drivers that store files locally. Most other FUSE drivers mount a server or a bucket. FUSE mounts of a
# block device, such as an NTFS disk, have the separate type "fuseblk".
_LOCAL_FUSE = frozenset(
    {"fuse-overlayfs", "unionfs", "unionfs-fuse", "mergerfs", "mhddfs", "shfs", "bindfs", "portal"}
    | {"gocryptfs", "cryfs", "encfs", "securefs", "veracrypt"}
    | {
        "ntfs",
        "ntfs-3g",
        "lowntfs-3g",
        "exfat",
        "ext2",
        "ext4",
        "fuse2fs",
        "fuse-ext2",
        "apfs-fuse",
        "zfs-fuse",
    }
)


def shared_file_system(folder: Path) -> str | None:
    """Return the folder's file system type if other machines may share it, or None if it is local.

    Unknown FUSE drivers count as shared. Without a mount table, as on macOS, every folder counts as local.
    """
    kind = _file_system_of(folder)
    if kind is None:
        return None
    name, _, program = kind.partition(".")
    shared = program not in _LOCAL_FUSE if name == "fuse" else kind in _SHARED
    return kind if shared else None


def _file_system_of(folder: Path) -> str | None:
    try:
        table = os.fsdecode(MOUNT_TABLE.read_bytes())
    except OSError:
        return None
    best: tuple[int, str | None] = (-1, None)
    target = os.path.realpath(folder)
    for line in filter(
        None, table.split("\n")
    ):  # A mount path may contain characters that splitlines() treats as line breaks.
        fields, _, tail = line.partition(" - ")
        mount = _unescaped(fields.split(" ")[4])
        inside = target == mount or target.startswith(mount.rstrip("/") + "/")
        if inside and len(mount) >= best[0]:
            best = (len(mount), tail.split(" ")[0])
    return best[1]


def _unescaped(name: str) -> str:
    """Decode the octal escapes that the kernel uses for space, tab, newline and backslash."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), name)
