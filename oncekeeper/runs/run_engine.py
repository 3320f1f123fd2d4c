"""Carries out the turns of one worker process, in one thread. All turns that wait at the same time share a query
and a commit.

Between two turns, the function of a busy run stays paused in memory, so that it need not be replayed. Each process
has its own copy, and reads only the pages that it lacks. So a run needs no affinity to a worker.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final

from oncekeeper.client import Client
from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.host.background import lasting_thread
from oncekeeper.log.port import TaskLog, TooLarge
from oncekeeper.log.run_port import HistoryRecord, runs_of
from oncekeeper.retries import GiveUp
from oncekeeper.runs import entries as e
from oncekeeper.runs.function_call import Watch
from oncekeeper.runs.run_job import LiveRun, RunJob, RunSetting
from oncekeeper.runs.run_turn import LetterRan, RunTurn
from oncekeeper.runs.supplied import letter_of_halt

TURNS_MAX: Final = 256
LONG_DECISIONS: Final = 100
"""A shorter history is replayed about as fast as it is read. So its function is kept only while a step runs."""
SHORT_MAX: Final = 512
LONG_MAX: Final = 64
KEPT_BYTES_MAX: Final = 128 << 20
KEPT_MS: Final = 300_000
"""Far less than the log keeps the pages before a restart. A run that lacked them would write one of them again."""
_SWEEP_S: Final = 30


class RunEngine:
    def __init__(self, client: Callable[[], Client]) -> None:
        self.short_max = SHORT_MAX
        self.watch: Watch | None = None
        self.on_stop: Callable[[str, e.Halted], None] = lambda run, halt: None
        self.new_birth = lambda: os.urandom(6).hex()
        """These four are for the cluster in memory."""
        self.is_atomic: bool | None = None
        """Whether the log stores a page and its tasks all or none. None: no turn has asked it yet."""
        self.has_marks = False
        """Whether this worker has read a history, and its log takes marks."""
        self._client = client
        self._starting = threading.Lock()
        self._turns: SimpleQueue[RunTurn | None] = SimpleQueue()
        self._short: dict[str, LiveRun] = {}  # the run that was used last is the last one
        self._long: dict[str, LiveRun] = {}
        self._thread: threading.Thread | None = None
        self._is_closing = False  # whether the thread has taken the None of ``close``
        self._answered: set[RunTurn] = set()  # of those that are being served

    def take(self, turn: RunTurn) -> None:
        with self._starting:
            if self._thread is None:
                thread = lasting_thread("oncekeeper-runs", self._run)
                Context().run(thread.start)  # it must inherit nothing of this task
                self._thread = thread
        self._turns.put(turn)

    def close(self) -> None:
        if self._thread is not None:
            self._turns.put(None)
            self._thread.join()
            self._thread = None
            self._is_closing = False

    def _run(self) -> None:
        while not self._is_closing:
            turns: list[RunTurn | None] = []
            with suppress(Empty):
                turns.append(self._turns.get(timeout=_SWEEP_S if self._short or self._long else None))
                while len(turns) < TURNS_MAX:
                    turns.append(self._turns.get_nowait())
            self._is_closing = None in turns
            by_run: dict[tuple[str, str], list[RunTurn]] = {}
            for turn in turns:
                if turn is not None:
                    by_run.setdefault((turn.run, turn.workflow), []).append(turn)
            # Turns of another workflow for the same run are mistakes, but must not share its page. Nor do reports,
            # which name no workflow. What has come first is served first.
            while by_run:
                some = {run: (run, name) for run, name in reversed(by_run)}
                self._serve([by_run.pop(each) for each in some.values()])
            self._evict(everything=self._is_closing)

    def _serve(self, turns: list[list[RunTurn]]) -> None:
        jobs: list[RunJob] = []
        try:
            client = self._client()
            is_atomic = self.is_atomic = not client.with_log(lambda log: log.costs.writes_pages_apart)
            setting = RunSetting(
                client.wall_ms, partial(client._ids.take, 1), is_atomic, self.watch, self.new_birth
            )
            jobs = [RunJob(some, self._kept(some[0].run, client.wall_ms()), setting) for some in turns]
            steps = [turn.step for some in turns for turn in some if turn.step and turn.outcome is None]
            results = client.with_log(partial(_results, steps)) if steps else {}
            while jobs := self._read(client, jobs):
                self.has_marks = self.has_marks or client.has_marks
                self._write(client, jobs, results)
                for job in jobs:
                    if job.is_done:
                        self._finish(job, client.wall_ms())
                jobs = [job for job in jobs if not job.is_done]
        except Exception as error:  # noqa: BLE001 - the turns are tried again, each at a time of its own
            for job in jobs:
                if job.turns[0] not in self._answered:
                    job.live.abandon_call()
            is_final = isinstance(error, TooLarge) and len(turns) == 1
            for turn in (turn for some in turns for turn in some if turn not in self._answered):
                self._answer(turn, GiveUp(str(error)) if is_final else error)
        self._answered.clear()

    def _read(self, client: Client, jobs: list[RunJob]) -> list[RunJob]:
        """Returns the jobs whose histories could be read."""
        while readers := [(job, job.reader) for job in jobs if job.reader and not job.reader.is_done]:
            found = client.with_log(
                partial(_records, [each for _, reader in readers for each in reader.wanted()])
            )
            for job, reader in readers:
                try:
                    reader.take(found)
                    if reader.is_half_deleted:
                        raise LogUnusable(f"an earlier run {job.run} is just being deleted")
                except LogUnusable as error:
                    job.live.abandon_call()
                    jobs.remove(job)
                    for turn in job.turns:
                        self._answer(turn, error)
        return jobs

    @staticmethod
    def _write(client: Client, jobs: list[RunJob], results: dict[TaskId, bytes]) -> None:
        writes = {job: write for job in jobs if (write := job.next_write(results)) is not None}
        for job, is_stored in zip(
            writes, client._append_pages([*writes.values()]) if writes else (), strict=True
        ):
            job.written(is_stored)

    def _finish(self, job: RunJob, now_ms: int) -> None:
        live = job.live
        history = job.live.history
        halt = history.halt
        is_long = len(history.decisions) >= LONG_DECISIONS
        # A long history is kept also after its end, because turns may still follow.
        if is_long or (history.state == "running" and history.pending):
            live.used_ms = now_ms
            (self._long if is_long else self._short)[job.run] = live
        else:
            live.abandon_call()
        if halt is not None and not halt.is_failure:
            self.on_stop(job.run, halt)
        for turn in job.turns:
            if halt is not None and isinstance(turn.event, LetterRan) and turn.event.halt == halt.serial:
                turn.error = turn.error or GiveUp(letter_of_halt(history))
            if turn.error is None:
                turn.to_call = job.to_call_for(turn)
                turn.state = history.state
            self._answer(turn, turn.error)

    def _answer(self, turn: RunTurn, error: Exception | None) -> None:
        turn.error = error
        self._answered.add(turn)
        turn.on_done()

    # --- the runs in memory -------------------------------------------------------------------------------------

    def _kept(self, run: str, now_ms: int) -> LiveRun | None:
        live = self._short.pop(run, None) or self._long.pop(run, None)
        if live is not None and abs(now_ms - live.used_ms) > KEPT_MS:
            live.abandon_call()
            return None
        return live

    def _evict(self, everything: bool) -> None:
        for kept, most in ((self._short, self.short_max), (self._long, LONG_MAX)):
            size = sum([live.history.size for live in kept.values()])
            while kept:
                oldest = kept[run := next(iter(kept))]
                is_young = self._client().wall_ms() - oldest.used_ms <= KEPT_MS
                if (
                    is_young
                    and len(kept) <= most
                    and (size <= KEPT_BYTES_MAX or len(kept) == 1)
                    and not everything
                ):
                    break
                size -= oldest.history.size
                kept.pop(run).abandon_call()


def _results(steps: list[TaskId], log: TaskLog) -> dict[TaskId, bytes]:
    return {each.id: each.text for each in log.kept_results(ids_of(steps))}


def _records(ids: list[bytes], log: TaskLog) -> dict[bytes, HistoryRecord]:
    return {each.id: each for each in runs_of(log).run_records(ids)}
