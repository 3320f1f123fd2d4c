"""Sends many tasks to the nodes, in requests that are small enough.

A node stores the tasks of one request all or none. A node first checks all requests of a file, so that a wrong
task leaves nothing stored. All ids are fixed before the first request is stored, and a task that is sent again
under its id runs once. So an interrupted command can be repeated: with ``--id``, or with the ids that
cli/unfinished.py remembers.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import chain
from typing import Any

import msgspec

from oncekeeper.cli.api import Api, may_be_carried_out
from oncekeeper.cli.output import INTERRUPTED, UNKNOWN, CliError
from oncekeeper.cli.status import progress
from oncekeeper.cli.unfinished import Unfinished
from oncekeeper.dedup.ids import joined
from oncekeeper.message.envelope import time_text
from oncekeeper.message.times import wall_ms
from oncekeeper.text.cutting import quoted
from oncekeeper.text.hints import NO_TASK
from oncekeeper.text.words import counted

BATCH_TASKS = 2_000
BATCH_BYTES = 1 << 20
REQUEST_BYTES = (
    750_000  # with their ids and signatures, the tasks must stay below nginx's default limit of 1 MiB
)
IDS_AT_ONCE = 1 << 20

Placed = tuple[str, dict[str, Any]]
"""A task's place in the user's file ("" if there is no file), and the task."""
Batch = list[Placed]

_decode_exactly = msgspec.json.Decoder(float_hook=lambda text: Decimal(text).normalize()).decode
_encode_sorted = msgspec.json.Encoder(order="sorted", decimal_format="number").encode


def batches(tasks: Iterable[Placed]) -> Iterator[Batch]:
    batch: Batch = []
    size = 0
    for place, task in tasks:
        batch.append((place, task))
        size += len(task["body"])
        if len(batch) >= BATCH_TASKS or size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _requests(batch: Batch) -> list[Batch]:
    """Divides a batch that a proxy might refuse. The batches themselves must not change, because the record of an
    interrupted command has their digests."""
    if len(batch) == 1 or len(msgspec.json.encode([task for _, task in batch])) <= REQUEST_BYTES:
        return [batch]
    return _requests(batch[: len(batch) // 2]) + _requests(batch[len(batch) // 2 :])


def wants_id(task: dict[str, Any]) -> bool:
    return "key" not in task and "id" not in task


@dataclass
class Sending:
    api: Api
    total: int
    is_new: bool
    is_shown: bool
    file: str = ""
    ids: list[str] = field(default_factory=list)
    """Of the tasks that are stored."""
    duplicates: int = 0
    past: int = 0

    def check(self, all_batches: Iterable[Batch], first_id: int | None) -> str:
        """Raises CliError if a node would refuse one of the tasks. Returns the cluster's id; "" if the node is of a
        release that cannot check without storing."""
        numbers = None if first_id is None else iter(range(first_id, first_id + self.total))
        seen: dict[str, tuple[str, int]] = {}
        cluster = ""
        done = 0
        with progress("checking", self.is_shown) as show:
            for batch in chain.from_iterable(map(_requests, all_batches)):
                try:
                    answer = self._post(
                        "/v1/tasks/check", self._numbered(batch, numbers) if numbers else batch
                    )
                    _check_against_earlier(batch, answer, seen)
                except CliError as error:
                    if error.details.get("status") in (403, 404, 405):
                        return cluster
                    text = f"{self._in_place(error, batch)}; nothing was submitted"
                    raise CliError(text, error.code, **error.details) from error
                cluster = answer["cluster"]
                done = done + len(batch)
                show(done, self.total)
        return cluster

    def allocate(self, wanted: int, record: Unfinished) -> list[tuple[int, int]]:
        """Returns at least ``wanted`` ids as runs: those that ``record`` has, and new ones."""
        while (missing := wanted - sum(count for _, count in record.runs())) > 0:
            given = self.api.post("/v1/ids", {"count": min(missing, IDS_AT_ONCE)})
            record.add_run(given["start"], given["count"], given.get("cluster", ""))
        return record.runs()

    def store(
        self, all_batches: Iterable[tuple[bytes, Batch]], runs: list[tuple[int, int]], record: Unfinished
    ) -> None:
        """Stores the batches, each of which comes with its digest. Raises CliError, which says how to go on."""
        numbers = chain.from_iterable(range(start, start + count) for start, count in runs)
        sent_before = len(record.sent())
        last = ""
        sending = Batch()
        try:
            with progress("submitting", self.is_shown) as show:
                for begun, batch in _recorded(all_batches, record):
                    sending = self._numbered(batch, numbers)
                    try:
                        answer = self._post("/v1/tasks", sending)
                    except CliError as error:
                        if not may_be_carried_out(error):
                            sending = []
                            record.forget(max(begun, sent_before))
                        raise CliError(self._in_place(error, batch), error.code, **error.details) from error
                    self.ids += answer["ids"]
                    last = batch[-1][0]
                    sending = []
                    self.duplicates += answer.get("duplicates", 0)
                    self.past += answer.get("past", 0)
                    show(len(self.ids), self.total)
        except (CliError, KeyboardInterrupt) as cause:
            if not (self.ids or sending):
                raise
            raise self._stopped(cause, last, sending, self._how_to_go_on(runs, record)) from cause
        record.forget(0)

    def _numbered(self, batch: Batch, numbers: Iterator[int]) -> Batch:
        """Many tasks are signed, as those of Python's clients are. Otherwise the ledger would keep a fingerprint
        of each, and a command that goes on days later would be refused (node/operations/taken_ids.py)."""
        is_signed = self.total > BATCH_TASKS
        signature = {"submitted": time_text(wall_ms()), "submitted_by": _signer()} if is_signed else {}
        return [
            (place, signature | task | {"id": str(next(numbers))} if wants_id(task) else task)
            for place, task in batch
        ]

    def _post(self, path: str, batch: Batch) -> Any:
        lines = [msgspec.json.encode(task) for _, task in batch]
        return self.api.post_lines(path + "?is_new=1" * self.is_new, lines)

    def _stopped(self, cause: BaseException, last: str, unknown: Batch, how: str) -> CliError:
        """Returns the error that says which tasks are stored, and which may be. ``last``: the place of the last
        one that is stored."""
        error = cause if isinstance(cause, CliError) else CliError("interrupted", INTERRUPTED)
        parts = [str(error)]
        if self.ids:
            up_to = f"up to the one in {last}" if last else f"the last is {self.ids[-1]}"
            parts.append(f"{counted(len(self.ids), 'task was', 'tasks were')} stored before, {up_to}")
        ids = [task["id"] for _, task in unknown if "id" in task]
        if self.total == 1:
            parts.append("it may have been stored" + "".join(f" as {one}" for one in ids))
        elif unknown:
            up_to = f", up to the one in {unknown[-1][0]}" if self.file else ""
            parts.append(f"{counted(len(unknown), 'task', 'tasks')} may have been stored{up_to}")
        code = UNKNOWN if unknown and error.code != INTERRUPTED else error.code
        return CliError(f"{'; '.join(parts)}. {how}", code, **error.details, ids=ids, stored=len(self.ids))

    def _how_to_go_on(self, runs: list[tuple[int, int]], record: Unfinished) -> str:
        if not runs:
            return "Repeat the command: the tasks' keys or ids make that safe"
        with_id = f"with --id {runs[0][0]}" if len(joined(runs)) == 1 else ""
        if record.path:
            elsewhere = f" (on another machine: {with_id})" if with_id else ""
            return (
                f"Leave the file as it is up to there, and repeat the command{elsewhere}: it goes on, and each "
                "task runs once"
            )
        if with_id:
            whole = f" (--count {self.total})" if self.total > 1 and not self.file else ""
            return f"Repeat the command{whole} {with_id}: then each task runs once"
        return (
            "Leave out the tasks that were stored. Repeat only those in doubt, with --id and their first id"
        )

    def _in_place(self, error: CliError, batch: Batch) -> str:
        """Returns the text of a node's error, with the places in the user's file instead of numbers of tasks."""
        text = str(error)
        matched = re.match(r"tasks\[(\d+)\]\.?", text)
        if not matched or int(matched[1]) >= len(batch):
            return text
        text = text[matched.end() :]
        if not self.file:
            return text
        if (other := re.search(r"because tasks\[(\d+)\]", text)) and int(other[1]) < len(batch):
            text = text.replace(other[0], f"because {batch[int(other[1])][0]}")
        return f"{self.file}, {batch[int(matched[1])][0]}: {text}"


def _recorded(all_batches: Iterable[tuple[bytes, Batch]], record: Unfinished) -> Iterator[tuple[int, Batch]]:
    """Yields each request, with the number of batches of which something was sent before it."""
    for number, (digest, batch) in enumerate(all_batches):
        record.add_request(number, digest)
        for at, request in enumerate(_requests(batch)):
            yield number + (at > 0), request


def _signer() -> str:
    """Returns ``submitted_by``, in the form of Python's clients."""
    return f"{socket.gethostname()}:{os.getpid()} oncekeeper"


def _check_against_earlier(batch: Batch, answer: dict[str, Any], seen: dict[str, tuple[str, int]]) -> None:
    """Checks what a node cannot know, because it sees one request. Raises CliError in the words of a node.

    ``seen``: place and content of the earlier tasks that have an id. The tasks of ``batch`` are added."""
    for missing in answer["missing"]:
        if missing["id"] not in seen:
            raise CliError(f"tasks[{missing['at']}].after: {missing['id']} {NO_TASK}", field="after")
    for at, ((place, task), task_id) in enumerate(zip(batch, answer["ids"], strict=True)):
        if task_id is None:
            continue
        content = _content_of(task)
        first, expected = seen.setdefault(task_id, (place, content))
        if content != expected:
            name = "key" if "key" in task else "id"
            rule = f"{first} has this {name}, too, and asks for something else"
            raise CliError(f"tasks[{at}].{name} {quoted(task[name])}: {rule}", field=name)


def _content_of(task: dict[str, Any]) -> int:
    """Returns a hash of handler and arguments that does not depend on the order of the fields."""
    try:
        return hash((task["handler"], _encode_sorted(_decode_exactly(task["body"]))))
    except msgspec.MsgspecError, ArithmeticError:  # a number that is too long for either
        return hash((task["handler"], bytes(task["body"])))
