"""The files of a cluster's directory: writes them atomically, and finds the certificates among them."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from oncekeeper.encryption.private_files import exposure
from oncekeeper.host.systems import sync
from oncekeeper.node.cluster.addresses import ConfigError
from oncekeeper.raft.storage.files import OS_FILES


class ClusterError(Exception):
    """The data directory cannot be used as asked; the message says why and what to do."""


def write_atomically(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    """Writes the whole content or nothing, also through a power cut. Raises ClusterError."""
    beside = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        file = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
        try:
            os.fchmod(file, mode)
            if os.geteuid() == 0:
                # After `sudo oncekeeper …` the nodes must still be able to read the file.
                owner = (path if path.exists() else path.parent).stat()
                with suppress(PermissionError):  # root of a container may lack this right
                    os.fchown(file, owner.st_uid, owner.st_gid)
            left = memoryview(content.encode() if isinstance(content, str) else content)
            while left:
                left = left[os.write(file, left) :]
            sync(file)
        finally:
            os.close(file)
        beside.replace(path)
        OS_FILES.sync_directory(str(path.parent))
    except OSError as error:
        with suppress(OSError):
            beside.unlink()
        raise ClusterError(f"{path}: cannot be written: {error.strerror}") from error


@dataclass(frozen=True, slots=True)
class CertFiles:
    dir: Path

    @property
    def authority(self) -> Path:
        return self.dir / "ca.pem"

    @property
    def authority_key(self) -> Path:
        return self.dir / "ca.key"

    def certificate(self, node: str) -> Path:
        return self.dir / f"{node}.pem"

    def key(self, node: str) -> Path:
        return self.dir / f"{node}.key"


def check_private(path: Path) -> None:
    """Raises ConfigError if others may read the key file."""
    try:
        exposed = exposure(path.stat())
    except OSError as error:
        raise ClusterError(f"{path}: cannot be read: {error.strerror}") from error
    if exposed:
        raise ConfigError(f"{path}: {exposed}; run: chmod 600 {shlex.quote(str(path))}", "certs_dir")
