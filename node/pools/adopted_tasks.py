"""Finishes the tasks whose handlers had returned when their process died, and which still waited for the task log.

During an outage of the log a process may have to be killed for a task that still runs. Its finished tasks must not
be in doubt for that. The worker has sent a copy of their results and submits (worker/ended_tasks.py). This process
stores them when the log is back, and reports the tasks only then.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.claims import merged
from oncekeeper.dedup.ids import run_texts
from oncekeeper.node.pools.handed import Handed
from oncekeeper.node.pools.kept_doubts import KeptDoubts
from oncekeeper.raised.reading import one_line
from oncekeeper.worker.frames import Leftover
from oncekeeper.worker.messages import Culprit, Ended, Part, Report
from oncekeeper.worker.work_journal import State

NOT_STORED = "its handler had returned, but its result or its submits could not be stored"
POLL_S = 0.01

_log = logging.getLogger("oncekeeper.node")


@define(eq=False)
class _Left:
    """One task of a dead process: its Work (``handed``), its ``position`` there, and the result and submits that
    are not stored yet (``leftover``)."""

    handed: Handed
    position: int
    leftover: Leftover


@define(eq=False)
class AdoptedTasks:
    _is_remote: bool
    """Whether this process is a remote worker, and no node."""
    _doubts: KeptDoubts
    _tell: Callable[[list[Report]], None]
    """Gets the report of each task, once it is stored or given up."""
    _waiting: dict[_Left, None] = field(factory=dict, init=False)
    """The tasks that were not reported yet."""

    def __len__(self) -> int:
        return len(self._waiting)

    def adopt(self, handed: Handed, leftovers: dict[int, Leftover]) -> None:
        """``leftovers``: by position in the Work."""
        is_idle = not self._waiting
        self._waiting |= dict.fromkeys(_Left(handed, *each) for each in leftovers.items())
        if is_idle:
            asyncio.get_running_loop().call_soon(self._store_waiting)

    async def stop(self, until_s: float, why: str) -> None:
        """Waits until all are stored, or until this time of the event loop."""
        while self._waiting and asyncio.get_running_loop().time() < until_s:
            await asyncio.sleep(POLL_S)
        self.give_up(why)

    def give_up(self, why: str) -> None:
        if self._waiting:
            tasks = merged([left.handed.work.ids.part(left.position, 1) for left in self._waiting])
            _log.warning(
                "these tasks had finished, but their results or submits are lost: %s",
                " ".join(run_texts(tasks)),
            )
        for left in list(self._waiting):
            self._report(left, Ended.CRASHED, f"{NOT_STORED}: {why}")

    def _store_waiting(self) -> None:
        if not (some := list(self._waiting)):
            return
        arguments = some, asyncio.get_running_loop()
        try:
            # A daemon, because a process that stops must not wait for the log beyond its drain.
            threading.Thread(target=self._run, args=arguments, name="adopted tasks", daemon=True).start()
        except RuntimeError as error:
            self.give_up(one_line(error))

    def _run(self, some: list[_Left], loop: asyncio.AbstractEventLoop) -> None:
        ends: dict[_Left, tuple[Ended, str]] = {}
        try:
            self._store(some, ends)
        except Exception as error:  # noqa: BLE001 - the remaining tasks are in doubt
            ends = dict.fromkeys(some, (Ended.CRASHED, f"{NOT_STORED}: {one_line(error)}")) | ends
        with suppress(RuntimeError):  # the event loop is closed
            loop.call_soon_threadsafe(self._stored, ends)

    def _store(self, some: list[_Left], ends: dict[_Left, tuple[Ended, str]]) -> None:
        # Not at the top: a node needs a client only here.
        from oncekeeper.client import Client
        from oncekeeper.worker.leftovers import LeftTask, store_leftover
        from oncekeeper.worker.remote_cluster import learn_cluster

        if self._is_remote:
            learn_cluster()
        with closing(Client()) as client:
            for left in some:
                work = left.handed.work
                (task_id,) = work.ids.part(left.position, 1)
                try:
                    note = store_leftover(client, LeftTask(task_id, work.handler, work.fence, left.leftover))
                except Exception as error:  # noqa: BLE001 - only this task is in doubt
                    ends[left] = Ended.CRASHED, f"{NOT_STORED}: {one_line(error)}"
                else:
                    ends[left] = Ended.DONE, note

    def _stored(self, ends: dict[_Left, tuple[Ended, str]]) -> None:
        if ends.keys() <= self._waiting.keys():  # otherwise they were given up
            for left, (ended, note) in ends.items():
                self._report(left, ended, note)
            self._store_waiting()

    def _report(self, left: _Left, ended: Ended, note: str) -> None:
        del self._waiting[left]
        part = Part(left.position, 1, ended, None, note)
        result = left.leftover.result
        if ended is Ended.DONE:
            left.handed.record.states[left.position] = State.FINISHED
            part = replace(part, results=None if result is None else (result,))
        else:
            part = replace(part, culprit=Culprit.NODE)
            self._doubts.keep(left.handed, part)
        self._tell([Report(left.handed.work.number, (part,), 0, time.time_ns() // 1_000_000, 0, 0)])
