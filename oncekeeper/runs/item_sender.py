"""Takes the items that running steps emit, and sends them to a node (node/operations/store_items.py).

``emit`` only appends to a list. One thread of the worker process sends what all steps have emitted since its last
request, so an item costs no commit of its own. A step ends only when its items are stored. So they come before
whatever the workflow does next. As a result does, they wait for the end of an outage, however long that takes.
The node is told of that wait, so that `oncekeeper attention` and `oncekeeper why` can show it.

The last request of a step says that it has no further items. Without that, readers learn that some may be missing.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextvars import Context
from typing import Final

import msgspec

from oncekeeper.client import Client
from oncekeeper.context import CurrentTask, TaskHost
from oncekeeper.errors import InvalidHandler, Refused
from oncekeeper.host.background import lasting_thread
from oncekeeper.raised.reading import one_line
from oncekeeper.runs.chunks import PATH, SENT_STEPS_MAX, SentItems, StreamPosition
from oncekeeper.runs.unsent_items import UnsentItems
from oncekeeper.submits.owned_writes import OUTAGE_S
from oncekeeper.submits.patience import blocks_loop
from oncekeeper.text.cutting import cut

Send = Callable[[Sequence[SentItems]], Sequence[StreamPosition | None]]

GAP_S: Final = 0.025
"""The shortest time from the start of one request with items to the next, unless a step waits."""
REQUEST_BYTES: Final = 256 << 10
"""A larger item is sent alone."""
UNSENT_BYTES_MAX: Final = 8 << 20
"""With more of them, ``emit`` waits until half of that is left."""
STALL_S: Final = 1.0
"""If a step waits for so long without an answer, the cluster is slow or away. The wait then no longer counts toward
the step's time limit. On an event loop ``emit`` stops waiting instead, because it would block other tasks until
their time is up."""
EXCUSED_S: Final = OUTAGE_S
"""``emit`` extends the time limit only for stalls that begin within so long of the attempt's first one.
A slow cluster stalls at each request, so a step that emits without end would never reach its time limit."""
_TROUBLE_CHARS_MAX: Final = 200
_POSITION_S: Final = 5.0  # the node would have to read all chunks since an older position
_AGAIN_S: Final = 0.2
_LOOK_S: Final = 0.001  # the shortest pause of a coroutine that waits for its items

_log = logging.getLogger("oncekeeper.worker")


class StepItems:
    """The items of one attempt. Once there are some, the sender's lock guards all fields."""

    def __init__(self, task: CurrentTask, host: TaskHost) -> None:
        self.key = task.run_key
        self.queue = task.queue
        self.fence = task.fence
        self.name = f"step {task.handler} ({task.id_text})"
        self.unsent = UnsentItems()
        self.taken = 0
        """How many items are unsent or stored."""
        self.stored = 0
        self.position: StreamPosition | None = None
        self.position_until_s = math.inf
        """When ``position`` is too old. It must stay while a node may have stored some of ``unsent``."""
        self.waits_since_s = math.inf
        """While the step has ended or is slowed down: since when it has had no answer. Otherwise infinite."""
        self.is_closed = False
        """It takes no further items."""
        self.must_tell_end = False
        """The step has ended by itself and has dropped no item, and no node has stored that yet."""
        self.loss = ""
        """Says where and why its stream ends, if items were dropped."""
        self._first_stall_s = math.inf
        """When the first wait of ``emit`` began that has lasted for STALL_S."""
        self._extended_s = -math.inf
        """When the wait at the step's end has last extended the time limit."""
        self._trouble = ""
        """What the node was last told of why the step waits."""
        self._id = task.id
        self._host = host
        self._pid = os.getpid()

    @property
    def is_pending(self) -> bool:
        """Whether there is something left to send."""
        return bool(self.unsent) or self.must_tell_end

    def emit(self, task: CurrentTask, text: bytes) -> None:
        if os.getpid() != self._pid:
            raise InvalidHandler(
                "emit() works only in the process of the step, and not in one that it has forked"
            )
        sender = sender_of(self._host)
        sender.add(self, text)
        if self.unsent.size > UNSENT_BYTES_MAX and sender.hurry(self):
            self._slow_down(task, sender)

    def _slow_down(self, task: CurrentTask, sender: ItemSender) -> None:
        bytes_max = UNSENT_BYTES_MAX // 2
        if blocks_loop():  # to send all that an outage has left could block it for minutes
            bytes_max = max(bytes_max, self.unsent.size - bytes_max)
        while self.unsent and self.unsent.size > bytes_max:
            since_s = self.waits_since_s
            if time.monotonic() - since_s > STALL_S:
                if blocks_loop():
                    return
                self._first_stall_s = min(self._first_stall_s, since_s)
                if since_s < self._first_stall_s + EXCUSED_S:
                    task.extend(task.ttr_ms / 1000)
            sender.wait_a_moment(self, bytes_max)

    def end_after(self, count: int, why: str) -> None:
        _log.warning("the stream of %s ends after %d items: %s", self.name, count, why)
        self.loss = f"its stream ends after {count} items: {why}"
        self.is_closed = True
        self.must_tell_end = False

    def tell(self, trouble: str) -> None:
        """Only the thread that sends may call it, and without the lock."""
        if trouble != self._trouble:
            self._trouble = trouble
            self._host.on_items_trouble(self._id, self.fence, trouble)

    def close(self, is_stopped: bool = False) -> bool:
        """Call it when the handler has ended, or was interrupted (``is_stopped``). Returns whether there is a
        reason to call ``wait``."""
        # In this order, because the sender's thread counts an item as stored before it takes it from ``unsent``.
        if not (self.unsent or self.stored) or os.getpid() != self._pid:
            self.is_closed = True
            return False
        sender = sender_of(self._host)
        sender.close(self, is_stopped)
        return sender.hurry(self)

    def wait(self, task: CurrentTask) -> None:
        """Waits until all items are stored, or refused."""
        while self.is_pending:
            self._extend(task)
            sender_of(self._host).wait_a_moment(self, 0)

    async def wait_async(self, task: CurrentTask) -> None:
        """Does the same without a thread, because other tasks need those to store their results."""
        began_s = time.monotonic()
        while self.is_pending:  # the sender's thread knows no event loop
            self._extend(task)
            await asyncio.sleep(min(_AGAIN_S, _LOOK_S + (time.monotonic() - began_s) / 10))

    def _extend(self, task: CurrentTask) -> None:
        """Keeps the time limit away. It calls ``extend`` seldom, because that searches all running tasks."""
        if time.monotonic() > self._extended_s + OUTAGE_S:
            self._extended_s = time.monotonic()
            task.extend(2 * OUTAGE_S)


class ItemSender:
    """Safe for threads. Without ``has_thread``, as in the cluster in memory, it sends only when a step waits or
    ends."""

    def __init__(self, send: Send, has_thread: bool = True) -> None:
        self._send = send
        self._has_thread = has_thread
        self._is_failing = False  # whether the last request has failed
        self._steps_max = SENT_STEPS_MAX
        """How many steps may share the next request. It fails as a whole, so this is halved until the step that
        causes that is alone. Otherwise that step would cut or hold up the streams of all others."""
        self._lock = threading.Lock()
        """``with`` takes it directly. A TimeIsUp could leave it locked in the Python code of a Condition."""
        self._changed = threading.Condition(self._lock)
        self._waiting: dict[StepItems, None] = {}  # those with something to send, in the order of their turns
        if has_thread:
            thread = lasting_thread("oncekeeper-items", self._run)
            Context().run(thread.start)  # it must inherit nothing of this task

    def add(self, items: StepItems, text: bytes) -> None:
        with self._lock:
            if items.is_closed:
                return
            try:
                items.unsent.append(text)
            except OSError as error:
                items.end_after(
                    items.taken, f"too many are unsent, and no temporary file takes them: {error}"
                )
                return
            items.taken += 1
            if not self._waiting:
                self._changed.notify_all()
            self._waiting[items] = None

    def hurry(self, items: StepItems) -> bool:
        """Has the items sent without a pause. Returns whether something is left to send."""
        with self._lock:
            items.waits_since_s = min(items.waits_since_s, time.monotonic())
            if items.is_pending:  # ``close`` has not done this, and a TimeIsUp may have cut ``add`` short
                self._waiting[items] = None
            self._changed.notify_all()
        while items.is_pending and not self._has_thread:
            self._send_some()
        return items.is_pending

    def close(self, items: StepItems, is_stopped: bool) -> None:
        with self._lock:
            if not items.is_closed:
                items.is_closed = True
                items.must_tell_end = not is_stopped

    def wait_a_moment(self, items: StepItems, bytes_max: int) -> None:
        """Waits for the next answer, if more than ``bytes_max`` or the step's end are unsent. A wait without an end
        could not be interrupted at a time limit."""
        with self._lock:
            if items.must_tell_end or (items.unsent and items.unsent.size > bytes_max):
                self._changed.wait(_AGAIN_S)

    def _run(self) -> None:
        while True:
            with self._lock:
                self._changed.wait_for(lambda: self._waiting)
            began_s = time.monotonic()
            self._send_some()
            with self._lock:
                self._changed.wait_for(self._is_urgent, began_s + GAP_S - time.monotonic())

    def _is_urgent(self) -> bool:
        return any(each.waits_since_s < math.inf or not each.stored for each in self._waiting)

    def _send_some(self) -> None:
        with self._lock:
            sent = self._next_request()
        try:
            positions = self._send([*sent.values()]) if sent else ()
        except Exception as error:  # noqa: BLE001 - the items are sent again, or their steps' logs say why not
            if not self._is_failing:
                _log.warning("the items of steps cannot be stored yet: %s", error)
            self._is_failing = True
            self._failed(sent, error)
            return
        self._is_failing = False
        self._steps_max = min(SENT_STEPS_MAX, 2 * self._steps_max)
        for items in sent:
            items.tell("")
        with self._lock:
            for (items, part), position in zip(sent.items(), positions, strict=True):
                self._answered(items, part, position)
            self._changed.notify_all()

    def _next_request(self) -> dict[StepItems, SentItems]:
        sent: dict[StepItems, SentItems] = {}
        size = 0
        for items in self._waiting:
            if len(sent) == self._steps_max or size >= REQUEST_BYTES:
                break
            if time.monotonic() > items.position_until_s:
                items.position = None
            items.position_until_s = math.inf
            values: list[msgspec.Raw] = []
            for text in items.unsent.in_memory if items.position else ():
                if size + len(text) > REQUEST_BYTES and (sent or values):
                    break
                values.append(msgspec.Raw(text))
                size += len(text) + 1
            has_all = len(values) == len(items.unsent.in_memory) and not items.unsent.has_file
            is_last = items.must_tell_end and items.position is not None and has_all
            if values or is_last or items.position is None:
                sent[items] = SentItems(
                    items.key, items.queue, items.fence, items.position, items.stored, values, is_last
                )
        return sent

    def _answered(self, items: StepItems, part: SentItems, position: StreamPosition | None) -> None:
        if position is None:
            self._drop(items, "the step has ended or has a later attempt, or the log has lost its items")
            return
        count = len(part.values)
        items.position = position
        items.position_until_s = time.monotonic() + _POSITION_S if count else math.inf
        items.stored += count
        try:
            items.unsent.remove_first(count)
        except OSError as error:
            self._drop(items, f"the temporary file of the further ones cannot be read: {error}")
            return
        if part.is_last:
            items.must_tell_end = False
        del self._waiting[items]
        if items.is_pending:
            self._waiting[items] = None
        is_slowed = items.waits_since_s < math.inf and items.unsent.size > UNSENT_BYTES_MAX // 2
        items.waits_since_s = time.monotonic() if items.is_closed or is_slowed else math.inf

    def _failed(self, sent: dict[StepItems, SentItems], error: Exception) -> None:
        is_refused = isinstance(error, Refused) and error.status not in (408, 429)
        self._steps_max = max(1, len(sent) // 2)
        if len(sent) == 1:
            (items,) = sent
            if is_refused:
                items.tell("")
            with self._lock:
                if is_refused:
                    self._drop(items, str(error))
                    self._changed.notify_all()
                else:  # the other steps get their turns first
                    self._waiting[items] = self._waiting.pop(items)
        if is_refused:
            return
        with self._lock:
            held_up = [each for each in self._waiting if each.waits_since_s < math.inf]
        for items in held_up:
            items.tell(cut(one_line(error), _TROUBLE_CHARS_MAX))
        if self._has_thread:
            time.sleep(_AGAIN_S)

    def _drop(self, items: StepItems, why: str) -> None:
        """Later items are dropped, too. So readers never get a stream with a hole."""
        items.end_after(items.stored, why)
        items.unsent.clear()
        del self._waiting[items]


_making = threading.Lock()


def sender_of(host: TaskHost) -> ItemSender:
    if host.item_sender is None:
        with _making:
            host.item_sender = host.item_sender or ItemSender(lambda sent: _post(host.results.client, sent))
    sender: ItemSender = host.item_sender
    return sender


def _post(client: Client, sent: Sequence[SentItems]) -> list[StreamPosition | None]:
    answer = client.request("POST", PATH, json={"steps": sent}, timeout_s=5)
    return msgspec.convert(answer["positions"], list[StreamPosition | None])
