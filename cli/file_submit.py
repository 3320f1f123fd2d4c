"""`submit --file`: checks the form of all tasks in a file, lets a node check them, and stores them. Each step reads
the file again."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import zip_longest
from pathlib import Path
from typing import IO, Any

import msgspec

from oncekeeper.cli.output import BadUsage, note
from oncekeeper.cli.sending import Batch, Placed, Sending, batches, wants_id
from oncekeeper.cli.task_files import opened, tasks_in
from oncekeeper.cli.unfinished import Unfinished, unfinished
from oncekeeper.message.envelope import BODY_BYTES_MAX
from oncekeeper.text.cutting import quoted
from oncekeeper.text.text_files import BadText

FOREIGN_ID = (
    'may belong to another task of the cluster. If it is the id of a row of yours, write it as text in "key" '
    "instead. If this cluster gave out the file's ids for these tasks, add --keep-ids"
)


class FileSubmit:
    def __init__(
        self, stack: ExitStack, file: Path, common: dict[str, Any], typed: object, keeps_ids: bool
    ) -> None:
        """Opens the file, and checks the form of its tasks. Raises BadUsage.

        ``common``: the fields that the command line gives to all tasks. ``typed``: the same as the user has typed
        them, which is the same when the command is repeated."""
        self._file, self._common, self._typed, self._keeps_ids = file, common, typed, keeps_ids
        self._digests: list[bytes] = []
        self.total = self._wanting = 0
        with self._reading("; nothing was submitted"):
            self._content: IO[bytes] = stack.enter_context(opened(file))
            for batch in batches(self._placed()):
                self._digests.append(_digest([task for _, task in batch]))
                self.total += len(batch)
                self._wanting += sum(wants_id(task) for _, task in batch)

    def send(self, sending: Sending, first_id: int | None) -> None:
        """Raises CliError."""
        name = _digest([sending.api.name, self._typed, *self._digests[:1]]).hex()
        with closing(unfinished(name) if self._wanting else Unfinished()) as record:
            # One request is stored all or none anyway. But before we go on, the check tells which cluster this is.
            if len(self._digests) > 1 or record.runs():
                record.keep_only_for(sending.check((batch for _, batch in self._again()), first_id))
            if first_id is None:
                self._check_unchanged(record)
            elif self._wanting and [start for start, _ in record.runs()[:1]] != [first_id]:
                record.forget(0)
                record.add_run(first_id, self._wanting)
            sending.store(self._again(), sending.allocate(self._wanting, record), record)

    def _check_unchanged(self, record: Unfinished) -> None:
        if not (sent := record.sent()):
            return
        for before, (digest, batch) in zip(sent, self._again(), strict=False):
            if before != digest:
                raise BadUsage(
                    f"{self._file}: an earlier submit of this file was interrupted, and may have stored tasks that "
                    f"have changed since, between {batch[0][0]} and {batch[-1][0]}. Nothing was submitted. To go "
                    f"on, undo the change. To submit the whole file as new tasks, delete {record.path}"
                )
        note(f"going on with an earlier submit of these tasks, which was interrupted ({record.path})")

    def _again(self) -> Iterator[tuple[bytes, Batch]]:
        """Yields each batch with its digest, and with the fields from the command line."""
        with self._reading(""):
            for digest, batch in zip_longest(self._digests, batches(self._placed())):
                if batch is None or digest != _digest([task for _, task in batch]):
                    raise BadText("it was changed while this command read it")
                yield digest, [(place, self._common | task) for place, task in batch]

    def _placed(self) -> Iterator[Placed]:
        line_before = 0
        for number, (line, task) in enumerate(tasks_in(self._content), 1):
            place = f"line {line}" if line != line_before else f"line {line}, task {number}"
            line_before = line
            if wrong := self._mistake(task):
                raise BadText(f"{place}: {wrong}")
            yield place, task

    def _mistake(self, task: dict[str, Any]) -> str:
        if not isinstance(task.get("handler", self._common.get("handler")), str):
            return "handler is missing, here and as argument"
        if (size := len(task["body"])) > BODY_BYTES_MAX:
            return f"body: has {size} bytes, the most is {BODY_BYTES_MAX}: pass a reference instead"
        # Nobody can tell whether a program holds a number for a task that it has not submitted yet. An id that
        # begins with k is computed from a key, or random.
        if "id" in task and not self._keeps_ids and not str(task["id"]).startswith("k"):
            return f"id {quoted(task['id'])} {FOREIGN_ID}"
        return ""

    @contextmanager
    def _reading(self, outcome: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise BadUsage(f"file={self._file}: there is no such file") from None
        except OSError as error:
            raise BadUsage(f"file={self._file}: {error.strerror}") from None
        except BadText as error:
            raise BadUsage(f"{self._file}, {error}{outcome}") from None


def _digest(content: Any) -> bytes:
    return hashlib.blake2b(msgspec.json.encode(content), digest_size=16).digest()
