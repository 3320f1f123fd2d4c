"""Whether another node has a handler that this node's application lacks, or has with other parameters (no I/O).

In a rolling deploy some nodes run the new application already, and others still the old one. A task of a new
handler waits on an old node until that node has the handler, or another one gets its partition. It also waits if
code that is about to be deployed has the handler. And if the cluster uses remote workers, or its nodes have no
disk, a worker or node that starts later may bring any unknown handler. In both cases, this file says that "another
node" has the handler. If no other node has the handler, the task becomes a dead letter.

The same holds for a task whose arguments a worker here has refused, as long as another node has the handler with
other parameters. "Here" includes a remote worker that got the task from this node. Such a task is *unfit*. It has
not started, so it uses up no retry. Times are by the monotonic clock.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap

ASKING_LOOK_MS = 50  # how long a task waits at least for its next look, while the other nodes are being asked
KNOWN_LOOK_MS = 1_000  # that wait, once a node has said that it has the handler, or while one is silent
LOOK_US = 200
"""The *looks* at the waiting tasks of one handler are planned at least this far apart. Each checks whether one task
(or several of one batch) may go on now, and takes some 10 µs. After a rollback to older code, programs may submit
tasks of a new handler for hours. Looking at 100,000 of them each second would take that whole second, and the node
would miss its heartbeats."""
TRUSTED_MS = 5_000
"""How long the other nodes' answer about a handler holds. Then they are asked again, because they may have been
restarted with another application."""
UNSURE_MS_MAX = 60_000
"""How long tasks wait for a node that does not answer, and may be the only one that has their handler. After that,
it counts as not having the handler."""


@dataclass(frozen=True, slots=True)
class _Answer:
    """What the other nodes have said about one handler."""

    known: bool | None
    """Whether one of them has it (with other parameters, if this node has it, too). None: none that answered has
    it, and some did not answer."""
    trusted_until_ms: int
    """From this time on, they must be asked again."""
    unsure_since_ms: int
    """Since when ``known`` has been None without a break. Unused if it is not None."""


class OtherApps:
    def __init__(self) -> None:
        self._answers: dict[str, _Answer] = {}
        """The last answer about each handler."""
        self._to_ask: set[str] = set()
        """The handlers for the next question."""
        self._asking: frozenset[str] = frozenset()
        """The handlers of the question that is under way. Empty: there is none."""
        self._is_outdated = False
        """Whether this node's code has changed since that question was asked. Its answer then does not count."""
        self._last_look_us: dict[str, int] = {}
        """By handler: the latest time for which a look at one of its tasks is planned (monotonic clock, in
        microseconds). The next look is planned at least LOOK_US after it."""
        self.unfit: RunMap[bool] = RunMap()
        """By id: the tasks whose arguments a worker here has refused, perhaps because its code is older or newer.
        True: they wait while another node may have other code. False: no other node has other code, so they are
        tried here again, and the next refusal makes them dead letters. A task that ends otherwise stays here until
        ``forget_unfit``."""

    def leaves(self, ids: Ids) -> bool:
        """Call it when a worker has refused the arguments of these tasks. Returns whether they are left to other
        nodes for now. If so, it sets them to True in ``unfit``. If all were False there, it removes them and
        returns False: they become dead letters."""
        if all(waits is False for _, waits in self.unfit.spans(ids)):
            self.unfit.remove(ids)
            return False
        self.unfit.set(ids, True)
        return True

    def is_unfit(self, ids: Ids) -> bool:
        """Whether a worker here has refused the arguments of any of these tasks."""
        return bool(self.unfit) and any(waits is not None for _, waits in self.unfit.spans(ids))

    def unfit_wait_ms(self, handler: str, ids: Ids, now_ms: int) -> int:
        """Like ``wait_ms``, for tasks of a handler that this node has. Returns 0 unless they are unfit and another
        node may have other code. If none has, it sets them to False in ``unfit``. All ``ids`` must have the same
        value in ``unfit``."""
        if not self.unfit or not self.unfit.spans(ids)[0][1]:
            return 0
        wait_ms = self.wait_ms(handler, now_ms)
        if not wait_ms:
            self.unfit.set(ids, False)
        return wait_ms

    def forget_unfit(self) -> None:
        """Forgets all refusals. Call it when this node has lost partitions, whose tasks would otherwise stay in
        ``unfit``. The unfit tasks that it still has are then tried here again."""
        self.unfit = RunMap()

    def code_changed(self) -> None:
        """Forgets the refusals and the answers, because both refer to the parameters of the former code."""
        self.forget_unfit()
        self._answers = {}
        self._is_outdated = bool(self._asking)

    def wait_ms(self, handler: str, now_ms: int) -> int:
        """How long a task of this handler waits until it is looked at again; 0: no other node has the handler. A
        node that has been silent for UNSURE_MS_MAX counts as not having it. Without a fresh answer, this also notes
        the handler for the next question."""
        answer = self._answers.get(handler)
        if answer is None or now_ms >= answer.trusted_until_ms:
            if handler not in self._asking:
                self._to_ask.add(handler)
            return self._next_look_ms(handler, ASKING_LOOK_MS, now_ms)
        if answer.known or (answer.known is None and now_ms - answer.unsure_since_ms < UNSURE_MS_MAX):
            return self._next_look_ms(handler, KNOWN_LOOK_MS, now_ms)
        return 0

    def _next_look_ms(self, handler: str, wait_ms: int, now_ms: int) -> int:
        """Returns how long to wait, at least ``wait_ms``, so that the looks at the tasks are LOOK_US apart."""
        look_us = max(1000 * (now_ms + wait_ms), self._last_look_us.get(handler, 0) + LOOK_US)
        self._last_look_us[handler] = look_us
        return look_us // 1000 - now_ms

    def to_ask(self) -> frozenset[str]:
        """Returns the handlers about which to ask the other nodes now, and counts that question as under way.

        There is one question at a time, for all handlers together. A question for each of some thousand handlers
        would keep the nodes so busy that they miss their heartbeats.
        """
        if self._asking or not self._to_ask:
            return frozenset()
        self._asking = frozenset(self._to_ask)
        self._to_ask = set()
        return self._asking

    def answered(self, known: Mapping[str, bool | None], now_ms: int) -> None:
        """Takes the answer to the question of ``to_ask``. The values are as in ``_Answer.known``."""
        self._asking = frozenset()
        if self._is_outdated:
            self._is_outdated = False
            return
        self._last_look_us = {name: us for name, us in self._last_look_us.items() if us > 1000 * now_ms}
        # Forget old answers. Otherwise the ``unsure_since_ms`` of a node that was silent long ago would shorten the
        # wait for a node that is silent now.
        self._answers = {
            handler: answer
            for handler, answer in self._answers.items()
            if now_ms - answer.trusted_until_ms < UNSURE_MS_MAX
        }
        for handler, has in known.items():
            before = self._answers.get(handler)
            since_ms = before.unsure_since_ms if before is not None and before.known is None else now_ms
            self._answers[handler] = _Answer(has, now_ms + TRUSTED_MS, since_ms)
