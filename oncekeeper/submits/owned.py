"""When does a submit exist? ``OwnedTasks`` answers that for one attempt of a task, and all other modules ask it.

While a handler runs, ``submit`` gives the new tasks their ids, and the attempt *holds* them. They are stored if the
work that submitted them takes effect, and dropped if it does not:

    state    event                                                            new state
    held     the handler returns                                              stored, with a mark
    held     the handler raises                                               dropped
    held     the handler raises, and its effect was committed                 stored early
    held     the handler asks about it, or has submitted too much to hold     stored early
    held     the transaction or savepoint in which it was made is undone      dropped
    held     the effect is committed, with an outbox                          stored, in that transaction
    held     the effect is committed, without one                             held, outside of all transactions
    held     the connection is lost during that commit                        unknown
    unknown  the next commit shows the outcome of the lost commit             held, and then as above
    held     the effect turns out to be that of an earlier attempt            dropped; that attempt's notes count
    any      the worker dies, and a check or a person says "executed"         stored from its note, if it has one

"Stored" and "dropped" are final. Transactions are those of the engine of ``checks.sql``
(oncekeeper/sql/transactions.py). Three kinds of records in the log keep another attempt from storing the same tasks
again (owned_records.py). A *mark* says that the handler has returned. A *note* is a copy of held tasks, which does
not run. An *early record* lists tasks that were stored before the handler's end. "The effect's mark" is none of
these: it is the row that ``checks.sql`` commits with the effect. *Home* is the cluster that runs this attempt.

route.py says which submits cannot be held, and which get keys. The ids of the others are not derived from the
parent's id: another attempt could submit different tasks under the same ids, and these would be lost.

An attempt takes three steps:

1. The handler submits. Unless ``on_doubt`` is "rerun", the new tasks are also *noted* in the log.
2. The handler returns, and its result is stored if it has ``keep_result``. Then one write to the log stores
   the new tasks and a *mark* for the running task, and deletes the notes.
3. The work journal says "finished", and the node settles the task.

If the log is away, step 2 waits for it, and outlasts the worker (worker/ended_tasks.py).

If the worker dies between 1 and 2, the next attempt submits anew. A check that finds no effect first erases the
notes, so that a late check cannot store them. If a check or a person says "executed", the noted tasks are stored
with a mark, and then the task counts as executed. If the worker dies between 2 and 3, the mark is found before a
handler or check is called, so the task counts as executed.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

from oncekeeper.context import CurrentTask, Phase, attempt_of
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.errors import AlreadyExecuted, LogUnusable, SubmitFailed, UnknownSubmit
from oncekeeper.host import fork_safety
from oncekeeper.log.keys import known_keys
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.submits.derived_keys import DerivedKeys, free_numbers
from oncekeeper.submits.held import (
    Submit,
    SubmitState,
    batches_of,
    by_cluster,
    cluster_of,
    count_by_handler,
    next_order,
    outliving,
    pop_after,
)
from oncekeeper.submits.insertions import Insertions
from oncekeeper.submits.owned_notes import OwnedNotes
from oncekeeper.submits.owned_records import EarlyTasks, OwnedStore, mark_of
from oncekeeper.submits.patience import patiently
from oncekeeper.submits.value_order import ahead_of

TOGETHER_MAX = 65_536
"""The most tasks that one transaction stores. Nodes write to the same log, and must wait until it has ended."""
BYTES_MAX = 256 << 20
"""The most bytes of arguments that a worker holds back for one handler. More would take long to store at once."""
_LATE_S = 60.0  # a handler that goes on submitting for longer is warned that its tasks have not started

_log = logging.getLogger("oncekeeper.client")


class Transaction:
    """A transaction of the handler, with the submits that were made while it was open."""

    def __init__(self, owned: OwnedTasks) -> None:
        self.owned = owned
        self.submits: list[Submit] = []
        self.has_written = False  # whether it may have changed the database, and not only read it

    def takes_submit(self) -> bool:
        """Whether a submit that is made here and now is a part of this transaction."""
        raise NotImplementedError

    @staticmethod
    def savepoint() -> int:
        """Returns what ``OwnedTasks.roll_back`` needs to undo only the submits from now on."""
        return next_order()


class OwnedTasks:
    """The submits of one attempt. Safe for threads."""

    def __init__(self, task: CurrentTask) -> None:
        self.task = task
        self.database: Any = None
        """The engine of ``checks.sql``, whose transactions count; None until that check has set it."""
        self.transactions: dict[Transaction, None] = {}
        """An ordered set of the handler's transactions on that engine."""
        self.needs_keys = False
        """Whether all tasks must have keys, because they may go through the outbox of a database."""
        self.insertions = Insertions()
        """The rows that the handler has inserted into the outbox itself, as far as their order matters."""
        self.took_effect = False
        """Whether this attempt has committed the effect."""
        self.earlier_fence = 0
        """The fence of an earlier attempt which has committed the effect; 0: none is known."""
        self.undone: Counter[str] = Counter()
        """How many tasks of each handler were dropped with a transaction."""
        self._attempt = attempt_of(task)  # says how far the handler is, and whether its submits need notes
        self.keys = DerivedKeys(task, self._attempt)
        """Makes the keys of tasks that must have one, and that the program has given none."""
        self._pid = os.getpid()  # to notice that the handler has forked
        self._waiting: dict[Submit, None] = {}  # an ordered set of the submits that are held or unknown
        self._tasks = self._size = 0  # how many tasks _waiting has, and how many bytes of arguments
        self._late_s = 0.0
        """After this time of the monotonic clock, the next submit is worth a warning. 0: nothing was held yet."""
        self._by_id: dict[TaskId, Submit] | None = None
        """The submit of each task, by the task's id. None until the handler first asks about a task."""
        self._by_key: dict[bytes, tuple[Submit, TaskBatch]] = {}
        """The tasks that got a key from the program, each with its submit, by the task's id."""
        self._existing: set[TaskId] = set()  # the tasks in _by_key that the log had already
        self._notes = OwnedNotes(task, self._attempt)  # writes and erases the notes of held submits
        self._lost_commit: list[Submit] | None = None
        """The submits of the transaction whose connection was lost during the commit; None: there is none."""
        self._in_outbox: dict[Submit, None] = {}
        """The submits that were committed to the outbox. They exist, but the cluster may not know them yet."""
        self._early: dict[object, EarlyTasks] = {}
        """For each cluster: the tasks without a key that this or an earlier attempt has stored before its end."""
        # Held during writes to the log. Changes of state take fork_safety.none_meanwhile() instead, because the
        # event loop makes some of them, and must not wait for the log.
        self._writing = threading.RLock()

    @property
    def home(self) -> str:
        """The id of the cluster that runs this attempt; "" if it is not known."""
        return "" if self._attempt.host is None else self._attempt.host.results.home

    @property
    def is_open(self) -> bool:
        """Whether the handler runs, and in this process. A child that it has forked stores its tasks itself."""
        return self._attempt.phase is Phase.RUNNING and self.is_of_this_process

    @property
    def is_of_this_process(self) -> bool:
        return self._pid == os.getpid()

    @property
    def is_empty(self) -> bool:
        with fork_safety.none_meanwhile():  # ``hold`` may be half way
            return not self._waiting

    @property
    def is_idle(self) -> bool:
        """Whether the end of the handler has nothing to store or to report."""
        return self.is_empty and not (self.undone or self.earlier_fence or self.is_in_doubt)

    def _finish(self, submits: Iterable[Submit], state: SubmitState) -> list[Submit]:
        """Gives submits their final state. Returns those that had none yet."""
        with fork_safety.none_meanwhile():
            changed = [each for each in submits if each.state in (SubmitState.HELD, SubmitState.UNKNOWN)]
            for each in changed:
                each.state = state
                if self._waiting.pop(each, False) is None:
                    self._tasks -= each.tasks
                    self._size -= each.size
                if each.note is not None:
                    self._notes.stale.append(each.note)
        return changed

    def _in_state(self, state: SubmitState) -> list[Submit]:
        with fork_safety.none_meanwhile():
            return [each for each in self._waiting if each.state is state]

    # --- submitting -------------------------------------------------------------------------------------------

    def ids_of(
        self,
        client: OwnedStore,
        queue: str,
        handler: str,
        bodies: Sequence[bytes],
        take: Callable[[int], Ids],
    ) -> Ids:
        """Returns the ids of held tasks without a key. ``take`` makes new ones."""
        if not client.has_marks:
            return take(len(bodies))
        with self._writing:
            return patiently(self.task, lambda: self._early_tasks(client)).ids_of(
                queue, handler, bodies, take
            )

    def _early_tasks(self, client: OwnedStore) -> EarlyTasks:
        if (cluster := cluster_of(client)) not in self._early:
            home = "" if client.cluster_id == self.home else self.home
            self._early[cluster] = EarlyTasks(client, self.task, home)
        return self._early[cluster]

    def join_transactions(self, submit: Submit) -> None:
        """Makes a new submit a part of the transactions that are open where it is made."""
        with fork_safety.none_meanwhile():
            submit.order = next_order()  # again, so that the lists are in this order also with threads
            for each in list(self.transactions):
                if each.takes_submit():
                    each.submits.append(submit)
            if self.needs_keys and any(batch.per for batch in submit.batches):
                self.insertions.may_overtake = True

    def known(self, submits: Sequence[Submit]) -> int | None:
        """Returns how many of these tasks had been submitted before with the same keys; None if the log cannot
        tell. Raises KeyConflict now, because the handler can no longer get an error when the tasks are stored."""
        client = submits[0].client
        batches = [batch for batch in batches_of(submits) if batch.keys]
        if not batches:
            return 0
        here = known_keys(batches, self._with_key)
        there: set[TaskId] | None = None
        if client.has_marks:
            try:
                there = patiently(self.task, partial(client.with_log, lambda log: log.known(batches)))
            except LogUnusable as error:
                raise SubmitFailed(f"nothing was stored: {error}") from error
        for each in submits:
            for batch in each.batches:
                for at, key in enumerate(batch.ids.keys if batch.keys else ()):
                    if self._with_key(key) is None:
                        self._by_key[key] = each, batch.part(at, 1)
        if there is None:
            return None
        self._existing |= there
        return len(there | here)

    def _with_key(self, key: bytes) -> TaskBatch | None:
        found = self._by_key.get(key)
        return None if found is None or found[0].is_given_back else found[1]

    def hold(self, submits: Sequence[Submit]) -> bool:
        """Holds submits of one client, all or none. Returns False if the handler has ended meanwhile: then the
        caller must store them. Raises SubmitFailed or UnknownSubmit."""
        tasks = sum(each.tasks for each in submits)
        size = sum(each.size for each in submits)
        with self._writing:
            if not self.is_open:
                return False
            if self._tasks + tasks > TOGETHER_MAX or self._size + size > BYTES_MAX:
                _log.info("%s submits too much to hold it back, so some of it starts now", self.task.handler)
                self._store_early(self._in_state(SubmitState.HELD))
            # Otherwise the notes could list the submits of the lost transaction, and those of its repetition too.
            if self._lost_commit is None:
                patiently(self.task, partial(self._write_notes, submits))
            with fork_safety.none_meanwhile():
                if self._attempt.phase is not Phase.RUNNING:
                    return False
                self._waiting.update(dict.fromkeys(submits))
                self._tasks = self._tasks + tasks
                self._size = self._size + size
                self._index(submits)
        self._warn_if_late()
        return True

    def _warn_if_late(self) -> None:
        now_s = time.monotonic()
        if not self._late_s:
            self._late_s = now_s + _LATE_S
        elif now_s > self._late_s:
            self._late_s = math.inf
            _log.warning(
                "%s has been submitting tasks for more than %d s. They start only when it has returned, and never "
                "if it raises. To start them at once, submit them with options(submit_now=True)",
                self.task.handler,
                _LATE_S,
            )

    def give_back(self, submits: Sequence[Submit]) -> None:
        """Call this if submits have failed or were undone.

        The handler may repeat them. Then they need the same keys and ids as in another attempt, in which nothing
        failed. So tasks that were stored already do not run twice."""
        with fork_safety.none_meanwhile():
            for each in submits:
                if each.is_given_back:
                    continue
                each.is_given_back = True
                free_numbers(each.numbers)
                if (early := self._early.get(cluster_of(each.client))) is not None:
                    early.give_back(each.batches)

    # --- notes ------------------------------------------------------------------------------------------------

    def _write_notes(self, submits: Iterable[Submit]) -> None:
        """All notes are written here, because the test kit replaces this method to see what is held."""
        self._notes.write(submits)

    @property
    def has_stale_notes(self) -> bool:
        """Whether the log's notes differ from what is held."""
        return bool(self._notes.stale or self._notes.lacking(self._in_state(SubmitState.HELD)))

    def update_notes(self) -> None:
        """Updates the notes to list the held submits. Call it before the effect is committed. Raises as
        ``hold``."""
        with self._writing:
            self._write_notes(self._in_state(SubmitState.HELD))

    # --- the handler asks about a task ------------------------------------------------------------------------

    def _index(self, submits: Iterable[Submit]) -> None:
        for each in submits if self._by_id is not None else ():
            for batch in each.batches:
                cast(dict[TaskId, Submit], self._by_id).update(dict.fromkeys(batch.ids, each))

    def holding(self, task_id: TaskId) -> Submit | None:
        """Returns the submit with this task, if the cluster may not know the task yet."""
        with fork_safety.none_meanwhile():
            if self._by_id is None:
                self._by_id = {}
                self._index([*self._in_outbox, *self._waiting])
            found = self._by_id.get(task_id)
        if found in self._in_outbox:
            return found
        if found is None or found.state is not SubmitState.HELD or task_id in self._existing:
            return None
        return None if task_id in self._early.get(cluster_of(found.client), ()) else found

    def make_exist(self, task_id: TaskId) -> None:
        """Stores a held task, because the handler asks about it. Also stores the other held tasks, because this
        task may need them. But the submits of open transactions stay held, unless this task is one of them."""
        with self._writing:
            if (asked := self.holding(task_id)) is None:
                return
            if self._in_outbox:  # the nodes store them again, and each runs once
                self._wait_for_rows(list(self._in_outbox))
                next(iter(self._in_outbox)).client.put_owned(batches_of(self._in_outbox), None, self.task)
                self._in_outbox.clear()
            if asked.state is not SubmitState.HELD:
                return
            with fork_safety.none_meanwhile():
                open_ones = {each for transaction in self.transactions for each in transaction.submits}
            held = self._in_state(SubmitState.HELD)
            self._store_early(
                held if asked in open_ones else [each for each in held if each not in open_ones]
            )

    def _wait_for_rows(self, submits: Sequence[Submit]) -> None:
        """Waits until the rows that the handler has inserted before ``submits``, for their values, have left the
        outbox. We cannot store these tasks ourselves, because their rows may have been rolled back."""
        for outbox, keys in self.insertions.keys_ahead_of(submits).items():
            outbox.wait_until_moved(self.task, keys)

    def _keep_order(self, submits: Sequence[Submit]) -> None:
        """Call it before ``submits`` are stored. They must not overtake earlier tasks of their values that are in
        the outbox. Those that the effect's commit has inserted are stored first. The nodes store them again, and
        each runs once."""
        self._wait_for_rows(submits)
        if self._in_outbox and (first := ahead_of(batches_of(submits), batches_of(self._in_outbox))):
            next(iter(self._in_outbox)).client.put_owned(first, None, self.task)

    def _store_early(self, submits: Sequence[Submit]) -> None:
        self._keep_order(submits)
        for some in by_cluster(submits):
            client = some[0].client
            if client.has_marks:
                self._early_tasks(client).store(batches_of(some))
            else:
                client.put_owned(batches_of(some), None, self.task)
            self._finish(some, SubmitState.STORED)
        # A stale note does no harm: it stores the same ids again, and each runs once.
        with suppress(SubmitFailed, UnknownSubmit):
            self._write_notes(())

    # --- transactions -----------------------------------------------------------------------------------------

    def release(self, transaction: Transaction) -> None:
        """The transaction has ended without an effect, and without a rollback. Its submits stay."""
        with fork_safety.none_meanwhile():
            transaction.submits = []
            transaction.has_written = False

    def roll_back(self, transaction: Transaction, savepoint: int | None = None) -> None:
        """Drops the submits of a transaction, or those since a savepoint."""
        with fork_safety.none_meanwhile():
            undone = pop_after(transaction.submits, -1 if savepoint is None else savepoint)
            if savepoint is None:
                # If this transaction has only read, keep the submits that also belong to a writing transaction.
                if undone and not transaction.has_written:
                    others = self._of_writers(but=transaction)
                    undone = [each for each in undone if each not in others]
                transaction.has_written = False
            self._undo([each for each in undone if each.state is not SubmitState.UNKNOWN])

    def _of_writers(self, but: Transaction) -> set[Submit]:
        writers = [each for each in self.transactions if each.has_written and each is not but]
        return {submit for each in writers for submit in each.submits}

    def _undo(self, submits: Sequence[Submit]) -> None:
        if not submits:
            return
        undone = set(submits)
        first = min(each.order for each in submits)
        # Look only at the ends of the lists, because there may be a savepoint for each row.
        for each in self.transactions:
            each.submits += [submit for submit in pop_after(each.submits, first - 1) if submit not in undone]
        self.undone += count_by_handler(self._finish(submits, SubmitState.DROPPED))
        self.give_back(submits)

    def committing(self, transaction: Transaction) -> list[Submit]:
        """Call it when the effect's mark is inserted, and not yet committed. Returns the submits that count as a
        part of the effect: all except those of other writing transactions."""
        with fork_safety.none_meanwhile():
            self._resolve(has_committed=False)  # a lost commit has failed, or its mark would exist
            others = self._of_writers(but=transaction) - set(transaction.submits)
            return [each for each in self._in_state(SubmitState.HELD) if each not in others]

    def committed(self, submits: Sequence[Submit], in_outbox: Sequence[Submit]) -> None:
        """The effect is committed. ``submits``: as ``committing`` has returned them."""
        with fork_safety.none_meanwhile():
            self.took_effect = True
            safe = set(submits)
            for each in self.transactions:
                each.submits = [submit for submit in each.submits if submit not in safe]
            self._in_outbox.update(dict.fromkeys(in_outbox))
            for submit in in_outbox:
                submit.note = None  # it need not be erased, because it has the same keys
            self._finish(in_outbox, SubmitState.STORED)

    def commit_lost(self, transaction: Transaction, submits: Sequence[Submit]) -> None:
        """Nobody knows whether the effect was committed. ``submits``: as ``committing`` has returned them."""
        with fork_safety.none_meanwhile():
            self._lost_commit = list(transaction.submits)
            for each in submits:
                if each.state is SubmitState.HELD:
                    each.state = SubmitState.UNKNOWN

    def withdraw(self, submits: Sequence[Submit]) -> None:
        """A block has raised after it had handed over these submits for a commit. They stay if the commit
        succeeded."""
        with fork_safety.none_meanwhile():
            if self._lost_commit is not None:
                self._lost_commit += [each for each in submits if each.state is SubmitState.UNKNOWN]
            if not self.took_effect:
                self._undo([each for each in submits if each.state is SubmitState.HELD])

    def _resolve(self, has_committed: bool) -> None:
        if (lost := self._lost_commit) is not None:
            self._lost_commit = None
            unknown = self._in_state(SubmitState.UNKNOWN)
            for each in unknown:
                each.state = SubmitState.HELD
            if has_committed:
                self.committed(unknown, ())
            else:
                self._undo(lost)

    def committed_before(self, fence: int) -> None:
        """The effect's mark was there already, with this fence. So what the handler has done since is a
        repetition."""
        with fork_safety.none_meanwhile():
            if self.took_effect:
                return
            self._undo(self._in_state(SubmitState.HELD))
            self._resolve(has_committed=fence == self.task.fence)
            if not self.took_effect:
                self._undo(self._in_state(SubmitState.HELD))
                self.earlier_fence = fence

    @property
    def is_in_doubt(self) -> bool:
        """Whether only the check can tell if some submits must exist."""
        return bool(self._lost_commit)

    # --- the end of the handler -------------------------------------------------------------------------------

    def store(self) -> None:
        """The handler has returned. Raises AlreadyExecuted if another attempt has stored its submits."""
        with self._writing:
            with fork_safety.none_meanwhile():
                submits = list(self._waiting)
            self._keep_order(submits)
            # Our own log comes last, because only its mark keeps the handler from running again.
            for some in sorted(by_cluster(submits), key=lambda some: self._is_home(some[0].client)):
                client = some[0].client
                batches = batches_of(some)
                is_home = self._is_home(client)
                if (early := self._early.get(cluster_of(client))) is not None:
                    batches = early.not_stored(batches)
                home, notes = ("", self._notes.count) if is_home else (self.home, 0)
                mark = mark_of(self.task.id, self.task.handler, home, self.task.fence, notes)
                # If the mark exists already in another cluster, the worker of an earlier attempt has died before it
                # stored the rest here.
                if not client.put_owned(batches, mark, self.task if is_home else None) and is_home:
                    raise AlreadyExecuted(
                        f"task {self.task.id_text} has returned before, and what it submitted is stored"
                    )
                self._finish(some, SubmitState.STORED)

    def unstored(self) -> tuple[list[TaskBatch], int] | None:
        """Returns the tasks that ``store`` has left to store, and how many notes its mark replaces. Returns None if
        it must do more than one write to our own log. Does not wait for a ``store`` that is under way."""
        with fork_safety.none_meanwhile():
            submits = list(self._waiting)
        if self.earlier_fence or self.is_in_doubt or not all(self._is_home(each.client) for each in submits):
            return None
        if not submits:
            return [], 0
        batches = batches_of(submits)
        early = self._early.get(cluster_of(submits[0].client))
        if ahead_of(batches, batches_of(self._in_outbox)) or self.insertions.keys_ahead_of(submits):
            return None
        return batches if early is None else early.not_stored(batches), self._notes.count

    def _is_home(self, client: OwnedStore) -> bool:
        return self._attempt.host is not None and self._attempt.host.results.is_home(client)

    def fail(self) -> Counter[str]:
        """The handler has raised. Returns how many tasks of each handler were dropped."""
        with self._writing:
            held = self._in_state(SubmitState.HELD)
            self._store_early(held if self.took_effect else outliving(held))
            return count_by_handler(self._finish(held, SubmitState.DROPPED))
