"""Work journals on a real volume that fails, and is attached again while the machine runs on."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from oncekeeper.node.pools.evidence import read_testimony
from oncekeeper.raft.ledger.commands import Fact

WORKS = """
import fcntl, os, struct, subprocess, sys
from pathlib import Path
from oncekeeper.dedup.ids import Ids
from oncekeeper.node.pools.evidence import write_manifest
from oncekeeper.worker.messages import Mode
from oncekeeper.worker.work_journal import Journal, State, read_boot_id

directory = Path(sys.argv[1], "7")
directory.mkdir()
journal = Journal(directory / "io0.journal", 7, read_boot_id(), 1 << 19)
write_manifest(directory, 7, read_boot_id(), ("io0.journal",))
record = journal.put(Mode.RUN, 3, Ids(((1, 1),)), 1)
subprocess.run(["sync", "--file-system", directory], check=True)
record.states[0] = State.STARTED
if sys.argv[2] == "fails":  # FS_IOC_SHUTDOWN: nothing more reaches the disk
    fcntl.ioctl(os.open(directory, os.O_RDONLY), 0x8004587D, struct.pack("I", 2))
"""


@pytest.fixture
def image(tmp_path: Path) -> Path:
    if os.geteuid() != 0 or shutil.which("mkfs.ext4") is None:
        pytest.skip("needs mkfs.ext4, and the right to mount")
    made = tmp_path / "volume"
    subprocess.run(["mkfs.ext4", "-q", made, "8M"], check=True, capture_output=True)
    return made


@contextmanager
def mounted(source: Path, place: Path, option: str) -> Iterator[Path]:
    place.mkdir(exist_ok=True)
    if subprocess.run(["mount", "-o", option, source, place], capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount")
    try:
        yield place
    finally:
        subprocess.run(["umount", place], check=True)


def facts(place: Path) -> tuple[bool, list[Fact]]:
    evidence = read_testimony(place, 7)
    return evidence.complete, [each.fact for each in evidence.facts]


def test_journals_prove_nothing_after_their_volume_was_attached_again(image: Path, tmp_path: Path) -> None:
    with mounted(image, tmp_path / "disk", "loop") as place:
        subprocess.run([sys.executable, "-c", WORKS, place, "fails"], check=True)
    with mounted(image, tmp_path / "disk", "loop") as place:
        assert facts(place) == (False, [])


def test_they_stay_evidence_under_another_mount_of_a_volume_that_stayed(image: Path, tmp_path: Path) -> None:
    """As in a container that is started again."""
    with mounted(image, tmp_path / "disk", "loop") as place:
        with mounted(place, tmp_path / "first", "bind") as first:
            subprocess.run([sys.executable, "-c", WORKS, first, "stays"], check=True)
        with mounted(place, tmp_path / "second", "bind") as second:
            assert facts(second) == (True, [Fact.STARTED])
