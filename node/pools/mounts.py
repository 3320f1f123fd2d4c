"""Tells whether a file system was mounted anew, although the machine was not restarted.

A volume that fails and is attached again has lost its unsynced pages, as after a power loss. The id of the mount
does not show that: the kernel reuses it, and a container gets another one at each start, with no page lost. But
ext4, XFS and Btrfs make a directory in /sys/fs when they open a volume, and delete it when its last mount is gone.
Each such directory gets a new inode number.
"""

from __future__ import annotations

import os
from pathlib import Path

from oncekeeper.host.systems import IS_LINUX

SYS = Path("/sys")
MOUNTS = Path("/proc/self/mountinfo")


def mount_identity(path: Path) -> str:
    """Returns a text that changes when the volume with this path is mounted anew; "" if that cannot be known."""
    if not IS_LINUX:
        return ""
    try:
        device = _device_name(path)
        for pattern in (f"fs/*/{device}", f"fs/btrfs/*/devices/{device}") if device else ():
            for found in SYS.glob(pattern):
                return str(found.lstat().st_ino)
    except OSError:
        pass  # /sys or /proc is hidden from this process
    return ""


def _device_name(path: Path) -> str:
    """Returns the kernel's name of the block device under the path, such as "dm-3"; "" if there is none."""
    number = path.stat().st_dev
    if os.major(number):
        return (SYS / "dev" / "block" / f"{os.major(number)}:{os.minor(number)}").resolve(strict=True).name
    # Btrfs has numbers of its own, so look for the source of the mount.
    fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        info = Path(f"/proc/self/fdinfo/{fd}").read_text().split()
    finally:
        os.close(fd)
    mount = info[info.index("mnt_id:") + 1] if "mnt_id:" in info else ""
    for line in MOUNTS.read_text(errors="replace").splitlines():
        if line.startswith(f"{mount} ") and " - btrfs " in line:
            return Path(line.partition(" - btrfs ")[2].split()[0]).resolve().name
    return ""
