"""Hooks for the tests of chaos/. They do nothing unless they are configured.

``crash_at`` names a step at which the node kills itself, so that a test can see how it recovers.
``record_history`` names a file that gets one JSON line for each event, for the checkers of whole histories.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import time
from pathlib import Path
from typing import Any, Protocol

import msgspec

from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.raft.ledger.commands import Cancel, Claim, Command, Hold, Proposal, Revive, Rule, Settle
from oncekeeper.raft.ledger.events import Effects

ABOUT_TASKS = (Claim, Settle, Rule, Cancel, Revive, Hold)
"""The commands that are recorded with what the ledger answered."""


def token_of(proposal: Proposal) -> tuple[int, int]:
    """Returns the token of a proposal. A repeated proposal has the same token,
    so the token may be in the Raft log more than once."""
    return proposal.proposer, proposal.sequence


def die() -> None:
    """Kills this process with SIGKILL, so that it can neither flush a file nor close a connection."""
    os.kill(os.getpid(), signal.SIGKILL)


class CrashPoint:
    """Kills this node when it reaches the configured step."""

    def __init__(self, crash_at: str) -> None:
        """``crash_at``: "" or "STEP" or "STEP:N", the N-th time that the step is reached."""
        step, _, times = crash_at.partition(":")
        self._step = step
        self._left = int(times or 1)

    def reached(self, step: str, really: bool = True) -> None:
        if step != self._step or not really:
            return
        self._left -= 1
        if self._left <= 0:
            die()


class Recorder(Protocol):
    """Records what this node proposes to the ledger and what the ledger answers."""

    def called(self, commands: tuple[Command, ...]) -> int:
        """Call it before asking. Returns the number to pass to ``answered``."""
        ...

    def answered(self, op: int, effects: Effects) -> None: ...

    def applied(self, index: int, payload: bytes) -> None: ...

    def lease(self, session: int, stops_ms: int, until_ms: int) -> None:
        """The node stops its work at ``stops_ms``; its session cannot lapse before ``until_ms``."""
        ...


class NoRecorder:
    def called(self, commands: tuple[Command, ...]) -> int:
        return 0

    def answered(self, op: int, effects: Effects) -> None:
        pass

    def applied(self, index: int, payload: bytes) -> None:
        pass

    def lease(self, session: int, stops_ms: int, until_ms: int) -> None:
        pass


class FileRecorder:
    """Writes each event as one line, in one write to a file opened for appending, so that it survives a SIGKILL.

    Times are CLOCK_BOOTTIME, which all processes of the machine share.
    """

    def __init__(self, path: Path, node: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._process = f"{node}/{os.getpid()}"
        self._ops = itertools.count(1)
        self._encode = msgspec.json.Encoder().encode

    def called(self, commands: tuple[Command, ...]) -> int:
        if not any(isinstance(command, ABOUT_TASKS) for command in commands):
            return 0
        op = next(self._ops)
        self._write(kind="call", op=op, commands=commands)
        return op

    def answered(self, op: int, effects: Effects) -> None:
        if op:
            self._write(kind="return", op=op, token=token_of(effects.proposal), answers=effects.answers)

    def applied(self, index: int, payload: bytes) -> None:
        # The whole entry: snapshots shorten the journals, but the checkers need every entry from the first one on.
        self._write(kind="applied", index=index, payload=payload)

    def lease(self, session: int, stops_ms: int, until_ms: int) -> None:
        self._write(kind="lease", session=session, stops_ms=stops_ms, until_ms=until_ms)

    def _write(self, **line: Any) -> None:
        line |= {"t_ns": time.clock_gettime_ns(BOOT_CLOCK), "process": self._process}
        # On a full disk the file lacks a line; the node must not stop because of that.
        with contextlib.suppress(OSError):
            os.write(self._file, self._encode(line) + b"\n")


def recorder(path: str, node: str) -> Recorder:
    return FileRecorder(Path(path), node) if path else NoRecorder()
