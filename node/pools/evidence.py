"""Finds out what the work journals of a node's former incarnation prove about its tasks.

Each incarnation of the node has a directory ``work/<incarnation>/`` with its journals and a manifest that names
them. The manifest is written before the first work is handed over. The rules of evidence are:

- The state bytes of a sound record are facts, if the machine has not been restarted since: the worker stored them
  in order.
- "Not started", or no record at all ("never handed over"), is evidence only if *all* journals are there and
  sound. After the death of one worker, the same claim may have been handed to a second one.
- After a restart of the machine (another boot id) nothing is evidence, because the pages of the journals reached
  the disk in any order, or not at all. The same holds if their volume was mounted anew (node/pools/mounts.py).
- A copied journal is no evidence, because it may be older than the work. The manifest has the time at which each
  journal was made, and a copy has another time (raft/storage/files.py: birth_ns).
- A snapshot of the file system keeps those times. It is no evidence if the ledger has a later proposal of the node
  than the directory (node/pools/last_proposal.py). node/session/testimony.py compares the two.

An incarnation joins the cluster under a number that is above all that the ledger has seen. If it loses its session
and joins again, it continues with the same journals under a higher number. The file ``also`` in their directory has
all these numbers, so that journals are never used as evidence about another incarnation. The number of the
directory itself proves nothing: after the loss of a disk, an earlier incarnation may have had the same one.
"""

from __future__ import annotations

import logging
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import msgspec

from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId, ids_of
from oncekeeper.host.systems import UNKNOWN_BOOT, try_lock
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.pools.last_proposal import LastProposal, read_last_proposal
from oncekeeper.node.pools.mounts import mount_identity
from oncekeeper.raft.ledger.commands import Fact, Testimony
from oncekeeper.raft.storage.files import birth_ns
from oncekeeper.worker import work_journal as layout
from oncekeeper.worker.messages import Mode
from oncekeeper.worker.strays import VARIABLE, kill_strays, variable_of, wake_reaper
from oncekeeper.worker.work_journal import State

MANIFEST = "manifest.json"
ALSO = "also"
NAMED_HERE = 0
"""This value in the file ``also`` says that the file lists all numbers. Without it, the directory's number counts,
too."""
LOCK_POLL_S = 0.01
STRAYS_WAIT_S = 1.0  # for the end of the killed programs of one worker

_log = logging.getLogger("oncekeeper.node")

_FACTS = {
    State.NOT_STARTED: Fact.NEVER_STARTED,
    State.STARTED: Fact.STARTED,
    State.FINISHED: Fact.FINISHED,
    State.FAILED: Fact.FAILED,
    State.REFUSED: Fact.GAVE_UP,
}
# If a claim has two records, the one with the higher number counts. A task that has finished took effect,
# whatever the other record says.
_GRAVITY = {Fact.NEVER_STARTED: 0, Fact.FAILED: 1, Fact.GAVE_UP: 2, Fact.STARTED: 3, Fact.FINISHED: 4}


class Manifest(msgspec.Struct, frozen=True):
    format: int
    """The version of this file's format, which is 1."""
    incarnation: int
    boot_id: str
    """Changes with each start of the machine."""
    files: tuple[str, ...]
    """The names of all journals."""
    births: tuple[int, ...] = ()
    """When each of these files was created, which a copy cannot imitate. Unknown if 0 or missing."""
    mount: str = ""  # see mount_identity; "": unknown


@dataclass(frozen=True)
class Evidence:
    """``complete``: if no fact names a claim of that incarnation, its tasks were never handed to a worker."""

    complete: bool
    facts: tuple[Testimony, ...]
    """What the journals prove about the tasks that they name."""
    why: str = ""  # what is missing, if not complete
    last_proposal: LastProposal | None = None
    """The last proposal to the ledger that is noted beside the journals. None: their release made no such note."""


class Unsound(Exception):
    """A journal that cannot be read in full."""


def write_manifest(directory: Path, incarnation: int, boot_id: str, files: tuple[str, ...]) -> None:
    """Writes the manifest, which names all journals of this incarnation."""
    if not (directory / ALSO).exists():
        (directory / ALSO).write_text(f"{NAMED_HERE}\n")
    births = tuple(birth_ns(directory / name) for name in files)
    text = msgspec.json.encode(Manifest(1, incarnation, boot_id, files, births, mount_identity(directory)))
    draft = directory / (MANIFEST + ".draft")
    draft.write_bytes(text)
    draft.rename(directory / MANIFEST)


def incarnations(work_dir: Path) -> dict[int, frozenset[int]]:
    """Returns the incarnations whose journals are kept, ascending, and the numbers that each one joined under."""
    if not work_dir.is_dir():
        return {}
    found = sorted(int(entry.name) for entry in work_dir.iterdir() if entry.name.isdecimal())
    return {incarnation: _numbers(work_dir, incarnation) for incarnation in found}


def _numbers(work_dir: Path, incarnation: int) -> frozenset[int]:
    named = frozenset(_named(work_dir / str(incarnation)))
    return named - {NAMED_HERE} if NAMED_HERE in named else named | {incarnation}


def _named(directory: Path) -> Iterator[int]:
    try:
        text = (directory / ALSO).read_text("ascii", "replace")
    except FileNotFoundError:
        return
    for line in text.splitlines(keepends=True):
        if line.endswith("\n") and line.strip().isdecimal():  # not if the process died while it wrote
            yield int(line)


def name_incarnation(work_dir: Path, incarnation: int, number: int) -> None:
    """Notes that the journals of ``incarnation`` will have records under this number. Call it before joining.

    The file is not synced, because after a power loss these journals are no evidence anyway.
    """
    directory = work_dir / str(incarnation)
    if directory.is_dir():  # a node without an application has no workers, and no journals
        with open(directory / ALSO, "a") as file:
            file.write(f"{number}\n")


def forget(work_dir: Path, incarnation: int) -> None:
    """Deletes the journals of an incarnation. Call it when the ledger has no claim
    and no suspect of it any more."""
    shutil.rmtree(work_dir / str(incarnation), ignore_errors=True)


def forget_unused(work_dir: Path) -> None:
    """Deletes the journals of incarnations that ended before they joined the cluster. They cannot tell of any task,
    and a node that fails at each start would fill the disk with them. Call it before this incarnation makes its
    journals."""
    for incarnation, numbers in incarnations(work_dir).items():
        if not numbers or not (work_dir / str(incarnation) / MANIFEST).exists():
            forget(work_dir, incarnation)


def end_former_workers(work_dir: Path) -> bool:
    """Has the workers and programs killed that have outlived the node, because their tasks may have run again.

    Call it only while the node has no workers, and before journals are deleted, by which they are found. Returns
    False if some may still run. It does not wait for those that are slow to end: ``read_testimony`` does."""
    have_ended = [_end_worker(path) for path in work_dir.glob("*/*.journal") if path.is_file()]
    return all(have_ended)


def _end_worker(journal_path: Path) -> bool:
    try:
        with journal_path.open("rb") as journal:
            variable = variable_of(journal.fileno())
            if not try_lock(journal.fileno(), shared=True):
                wake_reaper(variable)
                return False
            if kill_strays(variable, STRAYS_WAIT_S):
                return True
    except OSError:  # the directory is damaged, or this process has too many open files
        return False
    _warn_of_stuck_program(variable)
    return False


@cache  # once, because the callers try again and again
def _warn_of_stuck_program(variable: str) -> None:
    _log.warning(
        "a program of a former worker does not end, and may have a late effect. "
        "It was started with %s=%s in its environment",
        VARIABLE,
        variable,
    )


def read_testimony(work_dir: Path, incarnation: int, wait_s: float = 10.0) -> Evidence:
    """Returns what the journals of a former incarnation of this node prove.

    Blocks up to ``wait_s`` until the workers of that incarnation are gone. They die with their node.
    """
    directory = work_dir / str(incarnation)
    try:
        manifest = msgspec.json.decode((directory / MANIFEST).read_bytes(), type=Manifest)
    except FileNotFoundError:
        return Evidence(False, (), f"{directory / MANIFEST} is missing")
    except UNDECODABLE as error:
        return Evidence(False, (), f"{directory / MANIFEST} is damaged: {error}")
    if manifest.format != 1 or manifest.incarnation != incarnation:
        return Evidence(False, (), f"{directory / MANIFEST} is not format 1 of incarnation {incarnation}")
    if (
        manifest.mount
        and manifest.boot_id == layout.read_boot_id()
        and manifest.mount != mount_identity(directory)
    ):
        return Evidence(False, (), "their volume was mounted anew since: unsynced marks prove nothing")
    deadline = time.monotonic() + wait_s
    if layout.read_boot_id().startswith(UNKNOWN_BOOT):
        # The journals may prove nothing, but their programs may still run. They must end before a check is asked.
        for name in manifest.files:
            with suppress(Unsound, OSError):  # its tasks are in doubt in any case
                _read_file(directory / name, deadline)
    found = weigh(
        manifest,
        layout.read_boot_id(),
        lambda name: _read_file(directory / name, deadline),
        lambda name: birth_ns(directory / name),
    )
    return replace(found, last_proposal=read_last_proposal(directory))


def weigh(
    manifest: Manifest, boot_id: str, read: Callable[[str], bytes], birth: Callable[[str], int] = lambda _: 0
) -> Evidence:
    """Reads the journals that the manifest names, and returns what they prove. ``read`` may raise OSError or
    Unsound. ``birth`` returns when a file was created, and may raise OSError."""
    if manifest.boot_id != boot_id:
        if boot_id.startswith(UNKNOWN_BOOT):
            return Evidence(False, (), "this system does not tell whether it was restarted since")
        return Evidence(False, (), "the machine was restarted since: unsynced marks prove nothing")
    missing: list[str] = []
    found: list[tuple[int, Ids, bytes]] = []
    births = dict(zip(manifest.files, manifest.births, strict=False))
    for name in manifest.files:
        try:
            if births.get(name) and birth(name) not in (0, births[name]):
                raise Unsound("it is a copy, and may be older than what it tells of")
            found.extend(_records(name, read(name), manifest, missing))
        except (Unsound, OSError) as error:
            # This file is no evidence. The facts in the other files are still valid.
            missing.append(f"{name}: {error}")
    facts = _merge(found)
    if missing:
        facts = [fact for fact in facts if fact.fact is not Fact.NEVER_STARTED]
    return Evidence(not missing, tuple(facts), "; ".join(missing))


def _read_file(path: Path, deadline: float) -> bytes:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if not try_lock(fd, shared=True):
            wake_reaper(variable_of(fd))  # a stopped one has not killed its worker
            _await_lock(fd, deadline)
        # The reaper may have been killed together with the node.
        if not kill_strays(variable_of(fd), max(1.0, deadline - time.monotonic())):
            raise Unsound("programs that its worker has started do not end")
        return os.pread(fd, os.fstat(fd).st_size, 0)
    finally:
        os.close(fd)


def _records(name: str, data: bytes, manifest: Manifest, missing: list[str]) -> list[tuple[int, Ids, bytes]]:
    header = layout.pack_header(len(data), manifest.incarnation, manifest.boot_id)
    if len(data) < layout.DATA_AT or data[: len(header)] != header:
        raise Unsound("the header is damaged")
    if data[layout.LOSSY_AT]:
        missing.append(f"{name}: records were dropped for want of room")
    found = []
    for entry, is_used in enumerate(_first_words(data)):
        if not is_used:
            continue
        try:
            record = _read_entry(data, layout.ENTRIES_AT + layout.ENTRY_BYTES * entry + 8)
        except Unsound as error:
            missing.append(f"{name}: entry {entry}: {error}")
            continue
        if record is not None:
            found.append(record)
    return found


def _first_words(data: bytes) -> list[int]:
    """Returns the first eight bytes of each entry; 0: the entry is free, as nearly all of them are."""
    entries = memoryview(data)[
        layout.ENTRIES_AT : layout.ENTRIES_AT + layout.ENTRY_BYTES * layout.ENTRY_COUNT
    ]
    return entries.cast("Q").tolist()[:: layout.ENTRY_BYTES // 8]


def _await_lock(fd: int, deadline: float) -> None:
    while not try_lock(fd, shared=True):
        if time.monotonic() > deadline:
            raise Unsound("a worker of that incarnation is still running")
        time.sleep(LOCK_POLL_S)


def _read_entry(data: bytes, at: int) -> tuple[int, Ids, bytes] | None:
    fence, mode, data_at, runs, keys, count, crc = layout.ENTRY.unpack_from(data, at)
    keys_at = data_at + layout.RUN.size * runs
    states_at = keys_at + KEY_BYTES * keys
    if data_at < layout.DATA_AT or states_at + count > len(data):
        raise Unsound("it points outside of the file")
    if crc != layout.entry_crc(fence, mode, data_at, runs, keys, count, data[data_at:states_at]):
        raise Unsound("its checksum does not match")
    states = data[states_at : states_at + count]
    if states and max(states) > State.REFUSED:
        raise Unsound("a state byte is out of range")
    if mode != Mode.RUN:
        return None  # checks and validations have no effect, so there is nothing to testify
    ids = layout.unpack_ids(data[data_at:states_at], runs)
    # Add up the counts, because len() fails for damaged runs with more than 2**63 ids.
    if sum(length for _, length in ids.runs) + keys != count:
        raise Unsound(f"it names other than its {count} tasks")
    return fence, ids, states


def _merge(found: list[tuple[int, Ids, bytes]]) -> list[Testimony]:
    """Returns one fact for each claimed id. Ids with the same fence and fact are in one testimony."""
    facts: dict[int, dict[TaskId, Fact]] = {}
    for fence, ids, states in found:
        known = facts.setdefault(fence, {})
        for task_id, state in zip(ids, states, strict=True):
            fact = _FACTS[State(state)]
            before = known.get(task_id)
            if before is None or _GRAVITY[fact] > _GRAVITY[before]:
                known[task_id] = fact
    return [
        Testimony(fence, ids_of(task_ids), fact)
        for fence in sorted(facts)
        for fact, task_ids in _by_fact(facts[fence])
    ]


def _by_fact(known: dict[TaskId, Fact]) -> Iterator[tuple[Fact, list[TaskId]]]:
    for fact in Fact:
        task_ids = [task_id for task_id, its in known.items() if its is fact]
        if task_ids:
            yield fact, sorted(task_ids, key=lambda one: (isinstance(one, bytes), one))
