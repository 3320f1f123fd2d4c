"""Finds the tasks on remote workers about which a person must be told (node/views/attention/stalls.py).

Only a worker knows whether its tasks hang. So it is asked, but only while it has old tasks of this node: an idle
worker costs nothing. Each node keeps what concerns its own tasks, so that no task is counted twice.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Final

import msgspec
from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.pools.events import AtWork
from oncekeeper.node.pools.run_times import RunTimes
from oncekeeper.node.remote.sent_works import SentWorks
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.text.cutting import cut
from oncekeeper.worker import remote_messages as r
from oncekeeper.worker.messages import Culprit, Ended, Mode, Report, Work

_log = logging.getLogger("oncekeeper.node")

ROUND_MS: Final = 200
"""Workers are not asked more often, however often people ask about tasks."""
TEXT_MAX: Final = 200

_decode = msgspec.msgpack.Decoder(AtWork).decode


@define(eq=False, slots=False)
class WorkerWatch:
    _ledger: Ledger
    _sent: SentWorks
    _send: Callable[[int, r.NodeSays], None]
    _clock_ms: Callable[[], int]

    _run_times: RunTimes = field(factory=RunTimes, init=False)
    """Counts the stops on all workers together. Each of many workers would see too few of them."""
    _asked_ms: int = field(default=0, init=False)
    _seen: frozenset[tuple[int, int]] = field(default=frozenset(), init=False)
    """The lease and number of each Work at the last round."""
    _told: dict[int, AtWork] = field(factory=dict, init=False)
    """For each worker that was asked: its last answer."""

    def reported(self, work: Work, report: Report) -> None:
        for part in report.parts:
            if part.ended is Ended.TIMED_OUT and part.culprit is Culprit.ITSELF:
                for task_id in work.ids.part(part.at, part.count):
                    if self._ledger.stops(ids_of([task_id]))[0][1] is None:  # nobody has cancelled it
                        self._run_times.stopped(work, task_id, self._clock_ms() * 1_000_000)

    def forget_stops(self) -> None:
        self._run_times.forget_stops()

    def heard(self, lease: int, told: r.ToldAtWork) -> None:
        try:
            if lease in self._told:
                self._told[lease] = _decode(told.at_work)
        except UNDECODABLE as error:
            _log.error("a remote worker has broken the protocol: %s", error)

    def added_to(self, own: AtWork) -> AtWork:
        """Adds the remote workers' last answers to what the node's pools have got, and asks them again."""
        self._ask()
        overdue = {handler: list(ids) for handler, ids in own.overdue.items()}
        lengthy = list(own.lengthy)
        frozen = list(own.frozen)
        awaited = list(own.awaited_items)
        for number, told in self._told.items():
            if (lease := self._ledger.leases.get(number)) is None:
                continue
            ours = dict(self._tasks(number))
            for task_id in (each for ids in told.overdue.values() for each in ids if each in ours):
                overdue.setdefault(ours[task_id], []).append(task_id)
            lengthy += (replace(each, handler=ours[each.task]) for each in told.lengthy if each.task in ours)
            awaited += (
                replace(each, handler=ours[each.task], trouble=cut(each.trouble, TEXT_MAX))
                for each in told.awaited_items
                if each.task in ours
            )
            for each in told.frozen:
                if tasks := each.tasks.intersection(ours):
                    # The cause may be a task of another node.
                    suspects = tuple((cut(name, TEXT_MAX), task) for name, task in each.suspects)
                    how = cut(each.how, TEXT_MAX)
                    frozen.append(replace(each, tasks=tasks, suspects=suspects, how=how, worker=lease.node))
        return AtWork(
            own.handlers.union(sent.work.handler for _, sent in self._sent),
            overdue,
            tuple(lengthy),
            (*own.often_stopped, *self._run_times.often_stopped(self._clock_ms() * 1_000_000)),
            tuple(frozen),
            tuple(awaited),
        )

    def _ask(self) -> None:
        if (now_ms := self._clock_ms()) < self._asked_ms + ROUND_MS:
            return
        works = frozenset((lease, sent.work.number) for lease, sent in self._sent)
        leases = sorted({lease for lease, _ in works & self._seen})
        self._asked_ms = now_ms
        self._seen = works
        self._told = {lease: self._told.get(lease) or AtWork() for lease in leases}
        for lease in leases:
            self._send(lease, r.AskAtWork())

    def _tasks(self, lease: int) -> Iterator[tuple[TaskId, str]]:
        """Yields the tasks of this node that the worker has not reported, each with its handler."""
        for sent in self._sent.of(lease):
            for at, count in sent.untold() if sent.work.mode is Mode.RUN else ():
                yield from ((task_id, sent.work.handler) for task_id in sent.work.ids.part(at, count))
