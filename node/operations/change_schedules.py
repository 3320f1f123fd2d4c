"""Puts, pauses and deletes schedules by hand, and fires a schedule by hand.

A change is one ledger command. Firing by hand does not change the schedule's times: it submits the same task once
more, under an id of its own. If the client chooses that id, it can safely ask again. ``overlap`` neither stops
that task nor waits for it.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from oncekeeper import schedules
from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import KeyMissing, keys_in
from oncekeeper.errors import InvalidSchedule, InvalidTask
from oncekeeper.message.envelope import Message
from oncekeeper.message.times import wall_ms
from oncekeeper.message.validation import check_body, check_options
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.node.operations.ledger_version import await_version
from oncekeeper.node.operations.proposals import propose_one
from oncekeeper.node.operations.submit import IdBlocks, check_messages, submit
from oncekeeper.node.views.search.schedule_runs import find
from oncekeeper.raft.ledger.commands import Command, DeleteSchedule, PauseSchedule, PutSchedule, Timetable
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.overlaps import OVERLAPS_SINCE
from oncekeeper.raft.ledger.records import Schedule

BY_HAND = "hand"
"""The owner of a schedule that people put. The application owns those that it declares
(node/leader/schedule_declarer.py)."""


Revision = Annotated[
    int | None,
    msgspec.Meta(description="409 unless the schedule still has this revision; 0: unless there is none yet"),
]


class WantedSchedule(msgspec.Struct, forbid_unknown_fields=True):
    schedule: str
    handler: str
    body: msgspec.Raw = msgspec.field(default_factory=lambda: msgspec.Raw(b"{}"))
    tz: str = ""
    queue: str | None = None
    ttr_ms: int = 0
    catch_up: str = "latest"
    overlap: Annotated[
        str,
        msgspec.Meta(description="`skip`: a time is left out while the task of the last one has not ended"),
    ] = "allow"
    revision: Revision = None
    is_new: bool = False  # a remote worker may bring the handler later


def shown_body(node: NodeApi, timetable: Timetable) -> object:
    """Returns the body for people. It may be encrypted in the ledger; if its key is missing, a text says so."""
    try:
        return msgspec.Raw(node.ring.open(timetable.body))
    except (KeyMissing, InvalidTask) as error:
        return str(error)


def schedule_keys(ledger: Ledger) -> set[str]:
    """Returns the ids of the keys that schedules and their firings need."""
    schedules = [each.timetable.body for each in ledger.schedules.values()]
    return keys_in(schedules + [each.timetable.body for each in ledger.firings.values()])


def _sealed(node: NodeApi, name: str, body: bytes) -> bytes:
    """Returns the body as the ledger gets it. The same body gives the same bytes, as long as the same key encrypts.
    So a schedule that is put again does not change."""
    if not node.ring.writes:
        return body
    known = node.ledger.schedules.get(name)
    old = known.timetable.body if known is not None else b""
    if keys_in([old]) == {node.ring.writes} and node.ring.open(old) == body:
        return old
    return node.ring.seal([(b"", body)])[0]


async def put(node: NodeApi, name: str, wanted: WantedSchedule, by: str) -> Schedule:
    """Makes a schedule, or changes it. Raises ApiError 400 for a wrong field, and as ``change``."""
    timetable = await _timetable(node, name, wanted)
    if wanted.overlap != "allow":
        await await_version(node, OVERLAPS_SINCE, "overlap", "overlap")
    if wanted.revision is not None:
        await _must_be_fresh(node)
        known = node.ledger.schedules.get(name)
        # If nothing would change, the request may be a repetition.
        if known is None or (known.timetable, node.ledger.overlap(name).rule) != (timetable, wanted.overlap):
            _check_revision(name, known, wanted.revision)
    await change(node, name, PutSchedule(name, timetable, BY_HAND, by, wall_ms(), wanted.overlap))
    return find(node, name)


async def pause(node: NodeApi, name: str, by: str, *, paused: bool) -> Schedule:
    """Pauses a schedule, or resumes it. Raises ApiError 404 if there is none, and as ``change``."""
    await fresh(node)
    find(node, name)
    await change(node, name, PauseSchedule(name, paused, by, wall_ms()))
    return find(node, name)


async def delete(node: NodeApi, name: str, by: str, revision: int | None = None) -> None:
    """Deletes a schedule. Raises ApiError 404 if there is none, and as ``change``."""
    if revision is None:
        await fresh(node)
        find(node, name)
    else:
        await _must_be_fresh(node)
        _check_revision(name, find(node, name), revision)
    await change(node, name, DeleteSchedule(name, BY_HAND, by))


async def _must_be_fresh(node: NodeApi) -> None:
    if not await fresh(node):
        raise ApiError(503, "nothing was changed, because most nodes are out of reach")


def _check_revision(name: str, known: Schedule | None, revision: int) -> None:
    """Raises ApiError 409 if the schedule is not as the caller has seen it.

    The ledger does not check this. So a change that is being decided at this very moment goes unnoticed."""
    if known is None:
        if revision:
            raise ApiError(409, f"schedule {name} was deleted meanwhile", "revision", outcome="changed")
    elif known.owner != BY_HAND:
        raise _declared_in_code(name)
    elif not revision:
        raise ApiError(409, f"there is a schedule {name} already", "name", outcome="exists")
    elif known.revision != revision:
        text = f"schedule {name} was changed meanwhile, by {known.by or 'somebody'}"
        raise ApiError(409, text, "revision", outcome="changed")


async def fire(node: NodeApi, blocks: IdBlocks, name: str, task_id: TaskId | None, by: str) -> TaskId:
    """Submits the schedule's task once more, now, and returns its id."""
    await fresh(node)
    timetable = find(node, name).timetable
    try:
        opened = msgspec.structs.replace(timetable, body=node.ring.open(timetable.body))
    except InvalidTask as error:
        raise ApiError(
            409, f"schedule {name} cannot be decrypted: {error.rule}; put it again", "name"
        ) from None
    message = task_by_hand(name, opened, task_id, by)
    return (await submit(node, blocks, [message])).ids[0]


def task_by_hand(name: str, timetable: Timetable, task_id: TaskId | None, by: str) -> Message:
    """The task that the schedule submits when somebody fires it by hand."""
    return Message(
        handler=timetable.handler,
        body=timetable.body,
        id=task_id,
        queue=timetable.queue,
        ttr_ms=timetable.ttr_ms,
        submitted_by=f"schedule {name}, fired by {by}",
    )


async def change(node: NodeApi, name: str, command: Command) -> None:
    """Proposes one change to the ledger.

    Raises ApiError: 409 if the application declares the schedule, 400 if the ledger rejects the change, 504 if the
    outcome is unknown (asking again is safe).
    """
    known = node.ledger.schedules.get(name)
    if known is not None and known.owner != BY_HAND and not isinstance(command, PauseSchedule):
        raise _declared_in_code(name)
    try:
        await propose_one(node, command, "the change")
    except ApiError as error:
        # The application may have declared the schedule since we looked.
        now = node.ledger.schedules.get(name)
        if error.status == 400 and now is not None and now.owner != BY_HAND:
            raise _declared_in_code(name) from None
        raise


def _declared_in_code(name: str) -> ApiError:
    return ApiError(
        409,
        f"schedule {name} is declared by the application: change it there (@app.task(schedule=…)), or pause it",
        "name",
        outcome="declared in code",
    )


async def _timetable(node: NodeApi, name: str, wanted: WantedSchedule) -> Timetable:
    """Checks all that a schedule needs. Raises ApiError 400 that names the wrong field."""
    known = node.ledger.schedules.get(name)
    stored = "" if known is None else known.timetable.when
    info = node.handlers.get(wanted.handler)
    body = bytes(wanted.body)
    queue = wanted.queue if wanted.queue is not None else info.queue if info is not None else "default"
    try:
        line, zone, catch_up = schedules.check_new(wanted.schedule, wanted.tz, wanted.catch_up, stored)
        schedules.check_overlap(wanted.overlap, catch_up)
        check_options(wanted.handler, queue, wanted.ttr_ms, None)
        check_body(body)
    except (InvalidSchedule, InvalidTask) as error:
        raise ApiError(400, str(error), error.field) from None
    # Check handler and body now. Otherwise the error would only show when the schedule fires for the first time.
    message = Message(handler=wanted.handler, body=body, queue=queue, ttr_ms=wanted.ttr_ms)
    await check_messages(node, [message], is_new=wanted.is_new)
    sealed = _sealed(node, name, body)
    return Timetable(line, zone, wanted.handler, queue, sealed, wanted.ttr_ms, catch_up)
