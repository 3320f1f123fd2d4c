"""``Together`` gathers the tasks that a block of code submits, and stores all of them or none.

    with app.together() as batch:
        paid = charge.submit(order_id=1)
        send_receipt.options(after=paid).submit(order_id=1)

Inside of the block the tasks have their ids, but do not exist yet. At its end one append stores them, all or
none. If the block raises, nothing is stored. ``async with`` does not block the event loop.
Threads that the block starts, and calls that it hands to a pool, are a part of it
(oncekeeper/submits/inherited.py).

In a handler, the end of the block leaves the tasks to the running task (oncekeeper/submits/owned.py). With
``submit_now=True`` the block stores them itself, as it does outside of handlers. With ``once=True`` they then get
keys that are made of the running task's id and of their arguments, so that a second attempt submits the same tasks
again, and each of them runs once.

If the handler commits its effect (``checks.sql``) inside of the block, the block hands the tasks that it has so far
to the running task, before that commit. The handler does not run again after the commit, so an error or a crash
would otherwise lose them.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextvars import Token
from typing import Protocol

from oncekeeper.context import running_task
from oncekeeper.conversion.flags import as_flag
from oncekeeper.errors import InvalidTask
from oncekeeper.host import fork_safety
from oncekeeper.host.own_threads import in_thread
from oncekeeper.message.envelope import AFTER_MAX
from oncekeeper.submits import inherited
from oncekeeper.submits.held import Submit, SubmitState, outliving
from oncekeeper.submits.owned import TOGETHER_MAX, OwnedTasks
from oncekeeper.submits.owned_records import OwnedStore
from oncekeeper.submits.owner_here import owned_by, route_here
from oncekeeper.submits.route import SubmitRoute


class Storing(OwnedStore, Protocol):
    """The method of the client (oncekeeper/client.py) that this module calls."""

    def put_submits(
        self, submits: Sequence[Submit], route: SubmitRoute, together: bool = False
    ) -> int | None: ...


class Together:
    """``len(batch)`` is the number of tasks that were submitted in the block."""

    def __init__(self, client: Storing, once: bool = False, submit_now: bool = False) -> None:
        self.client = client
        self._once = once = as_flag("once", once)
        self.submit_now = as_flag("submit_now", submit_now)
        if once and running_task() is None:
            raise InvalidTask("once", "is for handlers: the tasks belong to the one that runs, and none does")
        self.route = SubmitRoute()
        """What happens with the tasks. It is found when the block begins."""
        self.keys_max = TOGETHER_MAX if once else AFTER_MAX
        """A submit of more tasks gets no automatic keys. The usual limit is what ``after`` can name."""
        self.is_open = self.has_raised = False
        self.thread: threading.Thread | None = None
        self._opened_in = 0
        self._outer: Together | None = None
        self._submits: list[Submit] = []
        self._handed_over: list[Submit] = []
        self._count = 0
        self._token: Token[Together | None] | None = None

    def __len__(self) -> int:
        return self._count

    def add(self, submits: Sequence[Submit]) -> bool:
        """Returns False if the block has ended meanwhile: then the caller must store the tasks itself."""
        with fork_safety.none_meanwhile():  # another thread may be ending the block
            if self.is_open:
                count = self._count + sum(each.tasks for each in submits)
                if count > TOGETHER_MAX:
                    raise InvalidTask("together", f"takes at most {TOGETHER_MAX} tasks")
                self._count = count
                self._submits += submits
            return self.is_open

    def store(self) -> None:
        """Stores the tasks. The end of the block calls this. Call it again after UnknownSubmit: the same tasks are
        stored again, and each runs once."""
        self._pass_on(self._submits, together=True)

    def hand_over(self) -> None:
        """Leaves the tasks so far to the running task, because its handler is about to commit the effect."""
        if self._outer is not None:
            self._outer.hand_over()
        with fork_safety.none_meanwhile():
            submits = self._submits
            self._submits = []
        try:
            if alive := _not_dropped(submits):
                self.client.put_submits(alive, self.route, together=True)
        except BaseException:
            with fork_safety.none_meanwhile():
                self._submits[:0] = submits
            raise
        self._handed_over += alive

    def _pass_on(self, submits: Sequence[Submit], together: bool) -> None:
        submits = _not_dropped(submits)
        if submits and not (self._outer is not None and self._outer.add(submits)):
            self.client.put_submits(submits, route_outside(self.client, self.submit_now), together)

    def _find_route(self) -> None:
        """In a handler this may open the task log, and wait until that can be reached."""
        self.route = SubmitRoute() if self.submit_now else route_here(self.client)
        if self._once and not self.route.is_held and (task := running_task()) is not None:
            self.route = self.route._replace(owned=owned_by(task), needs_keys=True)

    def __enter__(self) -> Together:
        return self._open(has_route=False)

    def _open(self, has_route: bool) -> Together:
        outer = _current()
        if outer is not None and outer._opened_in == threading.get_ident():
            raise InvalidTask("together", "cannot be used inside of another such block")
        if not has_route:
            self._find_route()
        # A thread of a block may have a block of its own, whose tasks join the outer one at its end.
        self._outer = None if self.submit_now else block_of(self.client)
        inherited.pass_on()
        self._submits = []
        self._count = 0
        self.is_open = True
        self.has_raised = False
        self._handed_over = []
        self.thread = inherited.started_thread.get()
        self._opened_in = threading.get_ident()
        self._token = inherited.open_block.set(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._close(kind)
        self._end()

    async def __aenter__(self) -> Together:
        if in_handler := running_task() is not None:
            await in_thread(self._find_route)
        return self._open(has_route=in_handler)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Does not block the event loop while the disk writes."""
        self._close(kind)
        await in_thread(self._end)

    def _close(self, kind: type[BaseException] | None) -> None:
        with fork_safety.none_meanwhile():
            self.has_raised = kind is not None
            self.is_open = False
        if self._token is not None:
            inherited.open_block.reset(self._token)

    def _end(self) -> None:
        failed = self._submits
        try:
            if self.has_raised:
                if self.route.owned is not None:
                    self.route.owned.withdraw(self._handed_over)
                self._pass_on(kept := outliving(self._submits, self.thread), together=False)
                failed = list(set(failed) - set(kept))
            else:
                self.store()
                failed = []
        finally:
            if self.route.owned is not None:
                # The handler may catch the error, and begin the block again.
                self.route.owned.give_back(failed)


def _not_dropped(submits: Sequence[Submit]) -> list[Submit]:
    return [each for each in submits if each.state is not SubmitState.DROPPED]  # by a rollback


def _current() -> Together | None:
    """Returns the block if it is still open. A thread or asyncio task may outlive the block that started it."""
    block: Together | None = inherited.open_block.get()
    return block if block is not None and block.is_open else None


def block_of(client: object) -> Together | None:
    """Returns the block that gathers the tasks which this client submits now; None: there is none."""
    block = _current()
    return block if block is not None and block.client is client else None


def block_held_by(owned: OwnedTasks) -> Together | None:
    """Returns the open block, if its end leaves its tasks to ``owned``."""
    block = _current()
    return block if block is not None and block.route.owned is owned and block.route.is_held else None


def route_outside(client: OwnedStore, submit_now: bool) -> SubmitRoute:
    """Returns what happens with tasks that no open block takes."""
    call = inherited.pool_call.get()
    if call is not None and call.block is not None and call.block.has_raised and call.block.client is client:
        return SubmitRoute(is_dropped=True)
    return SubmitRoute() if submit_now else route_here(client)
