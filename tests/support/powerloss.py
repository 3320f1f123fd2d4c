"""Power loss for real processes: record what they do to their files, then rebuild what a power loss would leave.

    recorder = PowerLossRecorder(data_directory, scratch)    # compiles powerloss.c; the data directory must exist
    process = subprocess.Popen(command, env=recorder.env())  # with all its children; any number of processes
    ...                                                      # kill them all (SIGKILL) before rebuilding
    recorder.recording().rebuild(target, seed=7)

To run the rebuilt directory on, move it to where the first one was and make a new recorder: what that finds is
taken to be durable.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from pathlib import Path
from struct import Struct

from oncekeeper.chaos.simulation.machines.disk import Disk, Loss, Truncate, Write

SOURCE = Path(__file__).with_suffix(".c")
_EVENT = Struct("<6I5Q")
_MAGIC = 0x534C5750

FileId = tuple[int, int]
"""Inode number and birth time."""


class Kind(IntEnum):
    """As in powerloss.c."""

    CREATE = 1
    WRITE = 2
    TRUNCATE = 3
    RENAME = 4
    UNLINK = 5
    LINK = 6
    SYNC_BEGIN = 7
    SYNC_END = 8
    MKDIR = 9
    SYNC_ALL_BEGIN = 10
    SYNC_ALL_END = 11
    FOUND = 12
    """A process would have created the file, but it was there."""


@dataclass(frozen=True, slots=True)
class Event:
    kind: Kind
    pid: int
    file: FileId
    path: str
    path2: str
    offset: int  # of a write; the size of a truncated or found file; the number of a sync
    data: bytes


class NoCompiler(RuntimeError):
    """These tests prove durability, so a machine that cannot run them must say so and not pass."""


class UnrecordedWrite(RuntimeError):
    """The recording lacks a part of a file, so it cannot tell what a power loss leaves."""


def build_library(scratch: Path) -> Path:
    library = scratch / "powerloss.so"
    if library.exists():
        return library
    compiler = os.environ.get("CC") or shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        raise NoCompiler("no C compiler (cc) was found; power-loss tests need one: apt-get install gcc")
    part = scratch / f"powerloss.{os.getpid()}.so"
    command = [compiler, "-O2", "-shared", "-fPIC", "-o", str(part), str(SOURCE), "-ldl", "-lpthread"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise NoCompiler(f"{' '.join(command)} failed:\n{done.stderr}")
    part.rename(library)
    return library


class PowerLossRecorder:
    """Records from now on. ``directory`` holds what is durable at the start; ``scratch`` must lie outside of it."""

    def __init__(self, directory: Path, scratch: Path) -> None:
        self.directory = directory.resolve()
        scratch.mkdir(parents=True, exist_ok=True)
        self._library = build_library(scratch)
        number = sum(1 for _ in scratch.glob("recording-*"))
        self.log_path = scratch / f"recording-{number}"
        self.log_path.touch()
        self._base = [
            (str(path), _file_id(path), path.read_bytes())
            for path in sorted(self.directory.rglob("*"))
            if path.is_file() and not path.is_symlink()
        ]
        self._folders = {str(path) for path in self.directory.rglob("*") if path.is_dir()}

    def env(self, base: Mapping[str, str] | None = None) -> dict[str, str]:
        """The environment for a process that is to be recorded, and for its children."""
        env = dict(os.environ if base is None else base)
        env["LD_PRELOAD"] = " ".join(filter(None, [str(self._library), env.get("LD_PRELOAD")]))
        env["POWERLOSS_DIR"] = str(self.directory)
        env["POWERLOSS_LOG"] = str(self.log_path)
        return env

    def recording(self) -> Recording:
        return Recording(self.directory, self._base, self._folders, list(_read(self.log_path.read_bytes())))


def _file_id(path: Path) -> FileId:
    """As powerloss.c sees it: by statx, which Python lacks."""
    text = subprocess.run(["stat", "-c", "%i %.9W", path], capture_output=True, text=True, check=True).stdout
    inode, born = text.split()
    seconds, _, fraction = born.partition(".")
    return int(inode), int(seconds) * 1_000_000_000 + int(fraction or 0)


def _read(data: bytes) -> Iterator[Event]:
    """The events in order, without those whose process was killed while it wrote a long one to the recording."""
    event: Event | None = None
    start = at = 0
    while at + _EVENT.size <= len(data):
        if _EVENT.unpack_from(data, at)[0] != _MAGIC:
            # The event before is short, so its end was taken from the next one: that call never returned.
            at = data.find(_MAGIC.to_bytes(4, "little"), start + 1)
            if at < 0:
                return
            event = None
        if event is not None:
            yield event
        start = at
        event, at = _decode(data, at)
    if event is not None and at <= len(data):
        yield event


def _decode(data: bytes, at: int) -> tuple[Event, int]:
    fields = _EVENT.unpack_from(data, at)
    _, kind, pid, path_bytes, path2_bytes, _, inode, born, offset, data_bytes, _ = fields
    path_at = at + _EVENT.size
    path2_at = path_at + path_bytes
    data_at = path2_at + path2_bytes
    end = data_at + data_bytes
    path = data[path_at:path2_at].decode()
    path2 = data[path2_at:data_at].decode()
    return Event(Kind(kind), pid, (inode, born), path, path2, offset, data[data_at:end]), end


def _is_volatile(path: str) -> bool:
    """SQLite's index of its write-ahead log is shared memory; SQLite builds it anew."""
    return path.endswith("-shm")


@dataclass
class Recording:
    """What happened below ``directory``, in one order for all processes."""

    directory: Path
    base: list[tuple[str, FileId, bytes]]
    folders: set[str]
    events: list[Event]

    def rebuild(self, target: Path, *, seed: int = 0, loss: Loss = Loss.RANDOM) -> Path:
        """Writes what a power loss at the end of the recording leaves to ``target``, which must not exist.

        Directories that were made stay made; symbolic links are not copied; files get mode 0600."""
        target.mkdir(parents=True)
        for folder in sorted(self._replay.folders):
            (target / os.path.relpath(folder, self.directory)).mkdir(parents=True, exist_ok=True)
        for path, content in self._replay.disk.after_power_loss(loss, seed).items():
            if _is_volatile(path):
                continue
            place = target / os.path.relpath(path, self.directory)
            place.parent.mkdir(parents=True, exist_ok=True)
            place.write_bytes(content)
            place.chmod(0o600)
        return target

    @cached_property
    def _replay(self) -> _Replay:
        replay = _Replay(self)
        for event in self.events:
            replay.take(event)
        return replay


class _Replay:
    """The disk as the events make it."""

    def __init__(self, recording: Recording) -> None:
        self.disk = Disk()
        self.folders = set(recording.folders)
        for path, file, content in recording.base:
            self.disk.add_durable(path, file, content)
        # (pid, sync number) -> how much that sync covers: fixed when it begins.
        self._begun: dict[tuple[int, int], int] = {}
        self._all_begun: dict[tuple[int, int], tuple[dict[FileId, int], int]] = {}

    def take(self, event: Event) -> None:
        disk = self.disk
        file = event.file
        match event.kind:
            case Kind.WRITE:
                disk.file(file).add(Write(event.offset, event.data))
            case Kind.TRUNCATE:
                disk.file(file).add(Truncate(event.offset))
            case Kind.CREATE | Kind.LINK:
                disk.file(file)
                disk.change_names({event.path: file})
            case Kind.FOUND if file not in disk.files:
                # A process that is not recorded has made it, as any reader of SQLite may make the empty "-wal".
                if event.offset and not _is_volatile(event.path):
                    raise UnrecordedWrite(f"{event.path} was written by a process that is not recorded")
                disk.file(file)
                disk.change_names({event.path: file})
            case Kind.RENAME:
                self._rename(event)
            case Kind.UNLINK:
                self.folders.discard(event.path)
                if event.path in disk.names:
                    disk.change_names({event.path: None})
            case Kind.MKDIR:
                self.folders.add(event.path)
            case Kind.SYNC_BEGIN:
                covered = disk.name_changes_total if event.path else disk.file(file).changes_total
                self._begun[event.pid, event.offset] = covered
            case Kind.SYNC_END:
                covered = self._begun.pop((event.pid, event.offset))
                if event.path:
                    disk.sync_directory(event.path, covered)
                else:
                    disk.file(file).sync(covered)
            case Kind.SYNC_ALL_BEGIN:
                counts = {key: state.changes_total for key, state in disk.files.items()}
                self._all_begun[event.pid, event.offset] = (counts, disk.name_changes_total)  # type: ignore[assignment]
            case Kind.SYNC_ALL_END:
                counts_then, names_then = self._all_begun.pop((event.pid, event.offset))
                for key, count in counts_then.items():
                    disk.file(key).sync(count)
                for folder in {path.rpartition("/")[0] for path in disk.names} | self.folders:
                    disk.sync_directory(folder, names_then)

    def _rename(self, event: Event) -> None:
        source = event.path
        target = event.path2
        if source not in self.folders:
            self.disk.change_names({source: None, target: event.file})
            return
        # A folder and all in it, as one change of names.
        moved: dict[str, FileId | None] = {}
        for path, key in self.disk.names.items():
            if path.startswith(f"{source}/"):
                moved[path] = None
                moved[target + path[len(source) :]] = key  # type: ignore[assignment]
        self.folders = {
            target + path[len(source) :] if path == source or path.startswith(f"{source}/") else path
            for path in self.folders
        }
        self.disk.change_names(moved)  # type: ignore[arg-type]
