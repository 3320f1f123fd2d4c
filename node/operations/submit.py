"""Submits tasks: checks all of them before it stores any, and stores all tasks of a call or none.

First it checks the handlers, and the types of the bodies. Then it gives the tasks ids, and stores
them with one durable append. If that fails, the ids stay unused, which does no harm.

What an error says about the tasks: after 4xx and 503 none was stored. After 504 with ``unknown`` they may have been
stored, and ``ids`` names their ids: submitting them again with those ids is safe.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import groupby, islice
from typing import NamedTuple

import msgspec

from oncekeeper.dedup.first_submits import Likeness, compared
from oncekeeper.dedup.ids import RANGE_ID_MAX, TaskId, id_text, ids_of
from oncekeeper.dedup.suspects import is_parked
from oncekeeper.dedup.value_rules import parse_rule, rule_in_force
from oncekeeper.errors import InvalidTask, KeyConflict
from oncekeeper.log.children import lists_of
from oncekeeper.log.fingerprints import fingerprints_of, has_given_id, has_own_number
from oncekeeper.log.port import TaskLog, TooLarge, UnknownAppend, Unsent
from oncekeeper.message.envelope import SMALL_BODY_BYTES, Message, TaskBatch, batches_of, header_of
from oncekeeper.message.parent_names import names_cluster
from oncekeeper.message.plain_types import surely_fit
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi, OutcomeUnknown, Unavailable, fresh
from oncekeeper.node.operations.forged_turns import KEYS_OF_RUNS, refuse_forged
from oncekeeper.node.operations.proposals import PROPOSE_MS
from oncekeeper.node.operations.shared_submits import SMALL_BYTES, is_small
from oncekeeper.node.operations.taken_ids import KeyTaken, as_first, check_repeats, stored_before
from oncekeeper.node.views.cluster.workers import has_remote_workers
from oncekeeper.node.views.task.state import by_outcome, first_that_is
from oncekeeper.raft.ledger.answers import Allocated, Outcome, Rejected
from oncekeeper.raft.ledger.commands import AllocateIds
from oncekeeper.submits.options import check_queue
from oncekeeper.submits.parent import as_child
from oncekeeper.submits.value_order import ValueOrder
from oncekeeper.text.hints import IS_NEW, NEW_CONTAINERS, NO_TASK, OWN_NAMES, RESTART, not_registered

BLOCK_IDS = 4096
AFTER_LOOKED_UP = 20
"""How many of the tasks before a new one are looked up in the log, to find a mistyped id."""
IDS_MAX = 1_048_576  # of one call of allocate()

# The ledger has decided these tasks: their message is in the log already, or is no longer needed.
_DECIDED = (Outcome.EXECUTED, Outcome.HELD, Outcome.SUSPECT, Outcome.CANCELLED, Outcome.DEAD, Outcome.MERGED)


class IdBlocks:
    """Ids from blocks that the ledger allocated, so that most submissions need no consensus of their own."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._next = 0
        self._end = 0

    async def take(self, node: NodeApi, count: int) -> int:
        """Returns the first of ``count`` neighbouring ids. Raises Unavailable: then no id was handed out."""
        async with self._lock:
            if self._end - self._next < count:
                block = await allocate(node, max(count, BLOCK_IDS))
                if block.start == self._end:
                    self._end += block.count
                else:
                    self._next = block.start
                    self._end = block.start + block.count
            start = self._next
            self._next += count
            return start


async def allocate(node: NodeApi, count: int) -> Allocated:
    """Lets the ledger allocate a range of ids. Raises Unavailable, or ApiError for a wrong ``count``."""
    if not 1 <= count <= IDS_MAX:
        raise ApiError(400, f"count: must be from 1 to {IDS_MAX}, not {count}", "count")
    try:
        (answer,) = await node.propose((AllocateIds(count),), PROPOSE_MS)
    except OutcomeUnknown as error:
        # The ledger may have allocated a range that nobody will use. Nothing else can have happened.
        raise Unavailable(f"no ids could be allocated: {error}") from error
    if isinstance(answer, Rejected):
        raise ApiError(400, answer.reason, "count")
    if not isinstance(answer, Allocated):
        raise Unavailable(f"the ledger answered {type(answer).__name__} to AllocateIds")
    return answer


class Submitted(NamedTuple):
    ids: list[TaskId]  # parallel to the messages
    duplicates: int  # tasks that were known before


async def submit(
    node: NodeApi, blocks: IdBlocks, messages: Sequence[Message], *, bulk: bool = False, is_new: bool = False
) -> Submitted:
    """Checks and stores tasks. Raises ApiError as the module says, or Unavailable.

    With ``bulk`` an error names the task too: ``tasks[3].handler`` instead of ``handler``.
    """
    if len(messages) != 1 or not _needs_no_checks(node, messages[0]):
        await check_messages(node, messages, bulk=bulk, is_new=is_new)
        messages = _with_rules(node, messages, bulk)
    while True:
        try:
            return await _store(node, blocks, messages, bulk)
        except KeyTaken as conflict:
            messages = await as_first(node, conflict, messages)


async def _store(node: NodeApi, blocks: IdBlocks, messages: Sequence[Message], bulk: bool) -> Submitted:
    if len(messages) == 1 and _is_plain_and_new(node, only := messages[0]):
        if only.id is None or not only.submitted_ms:
            (only,) = await _with_ids(node, blocks, messages)
        assert only.id is not None
        return Submitted([only.id], await _append(node, (only,), (only.id,)))
    stored, missing = await _check_against_others(node, messages, bulk)
    if missing:
        position, awaited = missing[0]
        raise wrong_field(position, bulk, "after", f"{id_text(awaited)} {NO_TASK}")
    positions = _by_values(messages)
    with_ids = await _with_ids(node, blocks, [messages[at] for at in positions])
    by_position = dict(zip(positions, with_ids, strict=True))
    ids = [task_id for at in range(len(messages)) if (task_id := by_position[at].id) is not None]
    in_log = await _in_log(node, with_ids)
    new, duplicates = _without_known(node, with_ids, in_log | stored)
    if len(new) < len(with_ids):
        await _list_known(node, with_ids, {message.id for message in new})
    # Another request may have stored the same keys since we looked. Only the commit knows which was first.
    overtaken = await _append(node, new, ids) - sum(message.id in in_log for message in new)
    return Submitted(ids, min(len(ids), duplicates + max(0, overtaken)))


async def rehearse(
    node: NodeApi, messages: Sequence[Message], *, bulk: bool = False, is_new: bool = False
) -> list[tuple[int, TaskId]]:
    """Raises what ``submit`` would raise about these tasks, and stores nothing.

    Returns the tasks in ``after`` that do not exist, each with the position of a message that names it. They are no
    error here, because the caller may be going to submit them first.
    """
    await check_messages(node, messages, bulk=bulk, is_new=is_new)
    messages = _with_rules(node, messages, bulk)
    while True:
        try:
            _, missing = await _check_against_others(node, messages, bulk)
            await _in_log(node, messages)
            break
        except KeyTaken as conflict:
            messages = await as_first(node, conflict, messages)
    with _log_errors(()):  # the length of a message depends on its id, so take the longest number
        await _check_sizes(
            node, [msgspec.structs.replace(each, id=each.id or RANGE_ID_MAX) for each in messages]
        )
    return missing


async def _check_against_others(
    node: NodeApi, messages: Sequence[Message], bulk: bool
) -> tuple[set[TaskId], list[tuple[int, TaskId]]]:
    """Checks ids and ``after``. Returns what ``stored_before`` and ``_missing_after`` find."""
    await _check_ids(node, messages, bulk)
    check_repeats(messages)
    _check_order(messages, bulk)
    return await stored_before(node, messages, bulk), await _missing_after(node, messages, bulk)


def _with_rules(node: NodeApi, messages: Sequence[Message], bulk: bool) -> list[Message]:
    """Gives each message the rule of its handler, unless it has a stricter one. Raises ApiError."""
    result = list(messages)
    handlers = node.handlers
    for at, message in enumerate(messages):
        if (info := handlers.get(message.handler)) is None or not (info.per or message.per):
            continue
        try:
            check_queue(parse_rule(info.per), message.queue, info.queue)
        except InvalidTask as error:
            raise wrong_field(at, bulk, error.field, error.rule) from None
        result[at] = msgspec.structs.replace(message, per=rule_in_force(info.per, message.per))
    return result


def _needs_no_checks(node: NodeApi, message: Message) -> bool:
    """Whether the task has a known handler and no rule, and its body surely fits."""
    info = node.handlers.get(message.handler)
    if info is None or info.per or message.per or len(message.body) > SMALL_BYTES:
        return False
    if ":" in message.handler or message.key.startswith(KEYS_OF_RUNS):
        return False
    return surely_fit(info.plain_types, (message.body,))


def _is_plain_and_new(node: NodeApi, message: Message) -> bool:
    """Whether ``submit`` may skip its other steps, because they would find no error and change nothing. Clients
    mostly send such tasks. Ours take a number from a range of their own, so it is not looked up in the log. A key
    is looked up by the commit."""
    if message.after.runs or message.after.keys:
        return False
    if message.id is None:
        return True
    needs_no_search = bool(message.key or (isinstance(message.id, int) and has_own_number(message)))
    return needs_no_search and node.ledger.describe(message.id).state == "new"


async def check_messages(
    node: NodeApi, messages: Sequence[Message], *, bulk: bool = False, is_new: bool = False
) -> None:
    """Raises ApiError unless the application has the handlers, and these take the bodies.

    ``is_new``: a handler may be unknown if a remote worker or container can bring it. Its tasks wait until then."""
    _check_handlers(node, messages, bulk, is_new)
    handlers = node.handlers
    for at, message in enumerate(messages):
        try:
            refuse_forged(handlers, message.handler, (message.key,), (message.body,))
        except InvalidTask as error:
            raise wrong_field(at, bulk, error.field, error.rule) from None
    await _check_bodies(node, messages, bulk)


def wrong_field(at: int, bulk: bool, field: str, rule: str) -> ApiError:
    """The error for a field of the only task, or of task number ``at`` among many."""
    where = f"tasks[{at}].{field}" if bulk else field
    return ApiError(400, f"{where}: {rule}", where)


# --- checks ---------------------------------------------------------------------------------------------------


def _check_handlers(node: NodeApi, messages: Sequence[Message], bulk: bool, is_new: bool) -> None:
    known = node.handlers
    if has_remote_workers(node):
        for at, message in enumerate(messages):
            if message.handler not in known and not is_new:
                never = (
                    f"{message.handler!r} is not known, because no remote worker has ever connected. {IS_NEW}"
                )
                rule = not_registered(message.handler, known, IS_NEW) if known else never
                raise wrong_field(at, bulk, "handler", rule)
        return
    if is_new and node.identity.diskless:
        return
    if not known and not node.identity.app:
        return  # this node runs no application; the node that reads the task knows the handlers
    if not known:
        raise Unavailable("this node's workers have not told yet which handlers the application has")
    for at, message in enumerate(messages):
        if message.handler not in known:
            remedy = NEW_CONTAINERS if node.identity.diskless else RESTART
            raise wrong_field(at, bulk, "handler", not_registered(message.handler, known, remedy))


async def _check_bodies(node: NodeApi, messages: Sequence[Message], bulk: bool) -> None:
    alike: dict[tuple[str, str], list[int]] = {}
    for at, message in enumerate(messages):
        if message.handler in node.handlers:
            alike.setdefault((message.handler, message.queue), []).append(at)
    for (handler, queue), ats in alike.items():
        bodies = [messages[at].body for at in ats]
        info = node.handlers.get(handler)
        if info is not None and is_small(bodies) and surely_fit(info.plain_types, bodies):
            continue
        if (wrong := await node.validate(handler, queue, bodies)) is not None:
            raise wrong_field(ats[wrong[0]], bulk, "body", wrong[1])


async def _check_ids(node: NodeApi, messages: Sequence[Message], bulk: bool) -> None:
    numbers = ids_of([message.id for message in messages if isinstance(message.id, int)])
    if not numbers.runs or first_that_is(node.ledger, numbers, Outcome.UNALLOCATED) is None:
        return
    await fresh(node)  # another node may have allocated the id a moment ago
    number = first_that_is(node.ledger, numbers, Outcome.UNALLOCATED)
    if number is not None:
        at = [message.id for message in messages].index(number)
        rule = (
            f"{id_text(number)} is outside every allocated range: leave it out, or POST /v1/ids. {OWN_NAMES}"
        )
        raise wrong_field(at, bulk, "id", rule)


def _check_order(messages: Sequence[Message], bulk: bool) -> None:
    """Raises ApiError if a task names itself or a later one in ``after``. Else they could wait for each other."""
    if not any(message.after for message in messages):
        return
    numbers: list[int] = []  # the ids from this message on, in ascending order
    keys: set[bytes] = set()
    for at, message in reversed(list(enumerate(messages))):
        if isinstance(message.id, int):
            insort(numbers, message.id)
        elif message.id is not None:
            keys.add(message.id)
        later: list[TaskId] = []
        for start, count in message.after.runs:
            found = bisect_left(numbers, start)
            if found < len(numbers) and numbers[found] < start + count:
                later.append(numbers[found])
        for task_id in (*later, *(key for key in message.after.keys if key in keys)):
            rule = f"{id_text(task_id)} does not come before this task in the request"
            raise wrong_field(at, bulk, "after", rule)


async def _missing_after(node: NodeApi, messages: Sequence[Message], bulk: bool) -> list[tuple[int, TaskId]]:
    """Returns the tasks in ``after`` that do not exist, each with the position of a message that names it. Raises
    ApiError for an id that was never given out."""
    places = {message.after: at for at, message in reversed(list(enumerate(messages))) if message.after}
    if not places:
        return []
    if any(first_that_is(node.ledger, after, Outcome.UNALLOCATED) is not None for after in places):
        await fresh(node)  # another node may have allocated the id a moment ago
    here = {message.id for message in messages}
    missing: list[tuple[int, TaskId]] = []
    for after, at in places.items():
        wrong = first_that_is(node.ledger, after, Outcome.UNALLOCATED)
        if wrong is not None:
            raise wrong_field(at, bulk, "after", f"{id_text(wrong)} was never given out")
        new = [one for one in islice(after, AFTER_LOOKED_UP) if node.ledger.describe(one).state == "new"]
        if asked := [one for one in new if one not in here]:
            missing += [(at, one) for one in await node.read_log(partial(_missing, ids=asked))]
    return missing


def _missing(log: TaskLog, ids: list[TaskId]) -> list[TaskId]:
    """Returns those ids of which the log can tell at once that it does not have them."""
    return [one for one in ids if log.look_up(one) == [] and not log.find_parked(ids_of([one]))]


# --- ids, and the append --------------------------------------------------------------------------------------


def _by_values(messages: Sequence[Message]) -> list[int]:
    """Returns the positions of the messages, in the order in which they get ids and are stored."""
    if not any(message.per for message in messages):
        return list(range(len(messages)))
    positions: list[int] = []
    for _, group in groupby(messages, lambda message: (message.id, header_of(message))):
        alike = list(group)
        ats: Sequence[int] = range(len(positions), len(positions) + len(alike))
        if alike[0].per and alike[0].id is None:
            ats = ValueOrder(alike[0].per, alike[0].handler, [each.body for each in alike]).sorted(ats)
        positions += ats
    return positions


async def _with_ids(node: NodeApi, blocks: IdBlocks, messages: Sequence[Message]) -> list[Message]:
    """Fills in missing ids and submit times. The new ids are consecutive, so that they are stored as runs."""
    missing = sum(message.id is None for message in messages)
    next_id = await blocks.take(node, missing) if missing else 0
    now_ms = wall_ms()
    ready: list[Message] = []
    for message in messages:
        task_id = message.id
        if task_id is None:
            task_id = next_id
            next_id += 1
        ready.append(
            msgspec.structs.replace(message, id=task_id, submitted_ms=message.submitted_ms or now_ms)
        )
    return ready


async def _in_log(node: NodeApi, messages: Sequence[Message]) -> set[TaskId]:
    """The tasks whose keys the log has already, as far as it can tell. Raises ApiError for a conflict."""
    keyed = [message for message in messages if message.key]
    if not keyed:
        return set()
    batches = batches_of(keyed)
    with _log_errors(()):
        return await node.read_log(lambda log: log.known(batches)) or set()


def _without_known(
    node: NodeApi, messages: Sequence[Message], in_log: set[TaskId]
) -> tuple[list[Message], int]:
    """Leaves out tasks that came twice in this call, and those that the ledger has decided.

    Returns the other tasks in their order, and how many of all tasks were known before.
    """
    first: dict[TaskId, Message] = {}
    for message in messages:
        if message.id is not None:
            first.setdefault(message.id, message)
    known = len(messages) - len(first)
    new: set[TaskId] = set()
    for part, outcome in by_outcome(node.ledger, ids_of(first)):
        if outcome is not Outcome.NEW:
            known += len(part)
        elif in_log:
            known += len(in_log.intersection(part))
        if outcome not in _DECIDED:
            new.update(part)
        else:
            new.update(task_id for task_id in part if _may_differ(node, first[task_id], in_log))
        if outcome is Outcome.SUSPECT:
            new.update(task_id for task_id in part if _may_be_missing(node, first[task_id], in_log))
    return [message for task_id, message in first.items() if task_id in new], known


def _may_differ(node: NodeApi, message: Message, in_log: set[TaskId]) -> bool:
    """Whether the task that the ledger has decided may be another one. Then ours is stored and reported."""
    assert message.id is not None
    if has_given_id(message):
        return message.id not in in_log  # the other task has started since ``stored_before``
    if not node.ledger.firsts:
        return False
    first = node.ledger.firsts.bound.get(message.id) or node.ledger.firsts.of_executed(message.id)
    return compared(first, fingerprints_of(message, (message.body,))[0]) is Likeness.OTHER_ARGUMENTS


async def _append(node: NodeApi, messages: Sequence[Message], ids: Sequence[TaskId]) -> int:
    """Stores the messages, and returns how many of their keys the log is known to have had already.

    ``ids`` are those of the whole call: the caller needs them to submit it again."""
    if not messages:
        return 0
    try:
        if len(messages) > 1 or len(messages[0].body) > SMALL_BODY_BYTES:
            await _check_sizes(node, messages)
        return await node.append(_batches(node, messages)) or 0
    except Exception:
        with _log_errors(ids):  # only here, because entering it costs each submit time
            raise


async def _check_sizes(node: NodeApi, messages: Sequence[Message]) -> None:
    if large := [message for message in messages if len(message.body) > SMALL_BODY_BYTES]:
        batches = batches_of(large)
        await node.read_log(lambda log: log.check_large(batches))


@contextmanager
def _log_errors(ids: Sequence[TaskId]) -> Iterator[None]:
    """Turns the log's errors into ApiError. ``ids``: the tasks that may have been stored after an UnknownAppend."""
    try:
        yield
    except KeyConflict as error:
        raise KeyTaken(str(error), "key", error.standing) from error
    except TooLarge as error:
        raise ApiError(413, f"body: {error}", "body") from error
    except Unsent as error:
        raise ApiError(503, f"nothing was stored: {error}", unknown=False) from error
    except UnknownAppend as error:
        raise ApiError(
            504,
            f"may or may not be stored; send it again with these ids: {error}",
            unknown=True,
            ids=[id_text(task_id) for task_id in ids],
        ) from error


def _batches(node: NodeApi, messages: Sequence[Message]) -> list[TaskBatch]:
    """A handler whose client has only addresses names its task and its cluster. Then these are its children."""
    return [
        as_child(batch, node.identity.cluster_id) if names_cluster(batch.submitted_by) else batch
        for batch in batches_of(messages)
    ]


def _may_be_missing(node: NodeApi, message: Message, in_log: set[TaskId]) -> bool:
    """Whether this task in doubt may have been lost by the log. It cannot run until it is stored again."""
    if not message.key or message.id is None or message.id in in_log:
        return False
    return not is_parked(node.ledger.describe(message.id).held_by)


async def _list_known(node: NodeApi, messages: Sequence[Message], new: set[TaskId | None]) -> None:
    """Lists the children that are not stored again. They may still be running, and their parent's flow includes
    them."""
    if lists := lists_of(_batches(node, [message for message in messages if message.id not in new])):
        try:
            await node.write_log(lambda log: log.keep_lists(lists))
        except (Unsent, UnknownAppend) as error:
            raise ApiError(503, f"nothing was stored: {error}", unknown=False) from error
