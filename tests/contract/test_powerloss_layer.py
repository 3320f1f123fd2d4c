"""The power-loss layer itself, with real processes: it loses what was not synced, and nothing else. What a
node has stored is synced."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from oncekeeper.chaos.simulation.machines.disk import Loss
from oncekeeper.node.history.history_file import HistoryFile
from oncekeeper.node.history.model import TaskOutput
from oncekeeper.raft.storage.journal import RaftJournal
from oncekeeper.raft.storage.snapshot_store import SnapshotStore
from tests.support.powerloss import PowerLossRecorder, Recording, UnrecordedWrite

REPOSITORY = Path(__file__).resolve().parents[2]


def record(tmp_path: Path, *programs: str) -> Recording:
    """Run the programs at the same time, each in ``data``, and give back what they did."""
    data = tmp_path / "data"
    data.mkdir(exist_ok=True)
    recorder = PowerLossRecorder(data, tmp_path / "scratch")
    env = recorder.env(os.environ | {"PYTHONPATH": str(REPOSITORY), "PYTHONDONTWRITEBYTECODE": "1"})
    running = [
        subprocess.Popen([sys.executable, "-c", textwrap.dedent(program)], cwd=data, env=env)
        for program in programs
    ]
    assert [process.wait(60) for process in running] == [0] * len(programs)
    return recorder.recording()


def contents(directory: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and not path.name.endswith("-shm")
    }


def test_a_program_loses_exactly_what_it_did_not_sync(tmp_path: Path) -> None:
    recording = record(
        tmp_path,
        """
        import os
        def make(name):
            return os.open(name, os.O_RDWR | os.O_CREAT)
        half, none, unnamed = make("half"), make("none"), None
        os.write(half, b"synced,"); os.fdatasync(half); os.write(half, b" and not")
        os.write(none, b"lost")
        folder = os.open(".", os.O_RDONLY); os.fsync(folder)
        unnamed = make("unnamed"); os.write(unnamed, b"synced, but its name is not"); os.fsync(unnamed)
        """,
    )
    assert contents(recording.rebuild(tmp_path / "cut", loss=Loss.ALL)) == {"half": b"synced,", "none": b""}
    images = [contents(recording.rebuild(tmp_path / f"cut-{seed}", seed=seed)) for seed in range(40)]
    assert all(image["half"].startswith(b"synced,") for image in images)
    assert {image["none"] for image in images} >= {b"", b"lost"}
    assert {"unnamed" in image for image in images} == {True, False}


MADE_BY_ANOTHER = """
    import os, subprocess
    subprocess.run("printf '{}' > found", shell=True, env={{}}, check=True)  # without LD_PRELOAD
    found = os.open("found", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(found, b"synced"); os.fsync(found); os.fsync(os.open(".", os.O_RDONLY))
    """


@pytest.mark.nightly
def test_an_empty_file_that_an_unrecorded_process_has_made_keeps_what_is_synced(tmp_path: Path) -> None:
    recording = record(tmp_path, MADE_BY_ANOTHER.format(""))
    assert contents(recording.rebuild(tmp_path / "cut", loss=Loss.ALL)) == {"found": b"synced"}


@pytest.mark.nightly
def test_a_recording_that_lacks_a_part_of_a_file_is_refused(tmp_path: Path) -> None:
    recording = record(tmp_path, MADE_BY_ANOTHER.format("unseen"))
    with pytest.raises(UnrecordedWrite, match="found was written"):
        recording.rebuild(tmp_path / "cut")


@pytest.mark.nightly
def test_a_rename_that_was_not_synced_gives_the_old_or_the_new_file_and_a_synced_one_the_new(
    tmp_path: Path,
) -> None:
    recording = record(
        tmp_path,
        """
        import os
        folder = os.open(".", os.O_RDONLY)
        for text in (b"old", b"new", b"newest"):
            with open("temporary", "wb") as f:
                f.write(text); f.flush(); os.fsync(f.fileno())
            os.replace("temporary", "file")
            if text == b"old":
                os.fsync(folder)
        """,
    )
    images = [contents(recording.rebuild(tmp_path / f"cut-{seed}", seed=seed)) for seed in range(60)]
    assert {image["file"] for image in images} == {b"old", b"new", b"newest"}
    assert contents(recording.rebuild(tmp_path / "cut", loss=Loss.ALL)) == {"file": b"old"}


def test_without_loss_the_rebuilt_directory_is_the_real_one_whichever_call_wrote_it(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "before").write_bytes(b"there already, " * 10)
    recording = record(
        tmp_path,
        """
        import ctypes, os, shutil, subprocess, sys
        def make(name):
            return os.open(name, os.O_RDWR | os.O_CREAT)
        fd = make("calls")
        os.write(fd, b"write"); os.writev(fd, [b"wri", b"tev"]); os.pwrite(fd, b"pwrite", 100)
        os.pwritev(fd, [b"pwr", b"itev"], 50); os.posix_fallocate(fd, 0, 300); os.ftruncate(fd, 250)
        copy = os.dup(fd); os.lseek(copy, 0, os.SEEK_END); os.write(copy, b"through a copy")
        shutil.copyfile("before", "copied")
        offset = ctypes.byref(ctypes.c_int64(3))  # some builds of Python lack os.copy_file_range
        ctypes.CDLL(None).copy_file_range(os.open("before", os.O_RDONLY), offset, make("ranged"), None, 40, 0)
        open("appended", "ab").write(b"one"); open("appended", "ab").write(b"two")
        os.truncate("before", 7); open("emptied", "wb").write(b"x" * 9); open("emptied", "wb").close()
        os.mkdir("folder"); os.rename("appended", "folder/moved"); os.link("copied", "folder/linked")
        os.rename("folder", "renamed"); os.unlink("copied")
        os.makedirs("deep/er"); open("deep/er/file", "w").write("deep")
        subprocess.run([sys.executable, "-c", "open('child', 'w').write('of a child')"], check=True)
        subprocess.run("echo from a shell > shell; echo more >> shell", shell=True, check=True)
        """,
    )
    real = contents(tmp_path / "data")
    assert real["renamed/moved"] == b"onetwo"
    assert contents(recording.rebuild(tmp_path / "kept", loss=Loss.NONE)) == real


def test_a_memory_mapped_file_goes_back_to_what_was_written_by_calls_and_synced(tmp_path: Path) -> None:
    recording = record(
        tmp_path,
        """
        import mmap, os
        fd = os.open("mapped", os.O_RDWR | os.O_CREAT)
        os.write(fd, bytes(4096)); os.fsync(fd); os.fsync(os.open(".", os.O_RDONLY))
        map = mmap.mmap(fd, 4096); map[0:5] = b"marks"; map.flush()
        """,
    )
    assert contents(tmp_path / "data")["mapped"].startswith(b"marks")
    assert contents(recording.rebuild(tmp_path / "cut"))["mapped"] == bytes(4096)


def test_journal_snapshot_and_history_of_a_node_survive(tmp_path: Path) -> None:
    recording = record(
        tmp_path,
        """
        import os
        from pathlib import Path
        from oncekeeper.node.history.model import TaskOutput
        from oncekeeper.node.history.history_file import HistoryFile
        from oncekeeper.raft.storage.journal import RaftJournal
        from oncekeeper.raft.storage.snapshot_store import SnapshotStore
        journal = RaftJournal.open("raft/journal")
        SnapshotStore("raft/snapshots").write(1, 1, [b"state"])()
        journal.add(b"kept", 1, 1)
        journal.sync()
        HistoryFile(Path("history.db")).write([], [], [TaskOutput("1", 7, 1, 1000, ())])
        os._exit(0)  # a clean end would sync more
        """,
    )
    left = recording.rebuild(tmp_path / "cut", loss=Loss.ALL)
    assert RaftJournal.open(left / "raft/journal")[:] == [(b"kept", 1, 1)]
    snapshot = SnapshotStore(left / "raft/snapshots").load()
    assert (snapshot.index, snapshot.term, bytes(snapshot.state)) == (1, 1, b"state")
    assert HistoryFile(left / "history.db").outputs("1") == [TaskOutput("1", 7, 1, 1000, ())]
