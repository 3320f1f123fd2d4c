"""`submit --file`: checks the form of all tasks in a file, lets a node check them, and stores them. Each step reads
the file again."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import zip_longest
from pathlib import Path
from typing import IO, Any

import msgspec

from oncekeeper.cli.finding import is_task_id
from oncekeeper.cli.output import BadUsage, note
from oncekeeper.cli.sending import Batch, Placed, Sending, batches, wants_id
from oncekeeper.cli.task_files import opened, tasks_in
from oncekeeper.cli.unfinished import Unfinished, earlier_records, new_record
from oncekeeper.message.envelope import BODY_BYTES_MAX
from oncekeeper.text.cutting import quoted
from oncekeeper.text.text_files import BadText

USE_KEY = 'If it is the id of a row of yours, write it as text in "key" instead'
KEEP_IDS = "If this cluster gave out the file's ids for these tasks, add --keep-ids"


class FileSubmit:
    def __init__(
        self, stack: ExitStack, file: Path, common: dict[str, Any], typed: object, keeps_ids: bool
    ) -> None:
        """Opens the file, and checks the form of its tasks. Raises BadUsage.

        ``common``: the fields that the command line gives to all tasks. ``typed``: the same as the user has typed
        them, which is the same when the command is repeated."""
        self._file = file
        self._common = common
        self._typed = typed
        self._keeps_ids = keeps_ids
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
        is_file = str(self._file) != "-" and self._file.is_file()
        place = _digest(os.fsencode(self._file.resolve())).hex() if is_file else ""
        beginning = _digest(self._digests[:1]).hex()
        address = _digest(os.fsencode(sending.api.name))
        with ExitStack() as stack:
            found = [stack.enter_context(closing(each)) for each in earlier_records(place, beginning)]
            found = [each for each in found if each.sent()]
            cluster = ""
            # One request is stored all or none anyway. But before we go on, the check tells which cluster this is.
            if len(self._digests) > 1 or found:
                cluster = sending.check((batch for _, batch in self._again()), first_id)
            record = self._to_go_on_with(found, cluster, address, first_id)
            if record is None:
                record = new_record(place, beginning) if self._wanting else Unfinished()
                stack.callback(record.close)
                record.set_command(address, _digest(self._typed))
                if first_id is not None and self._wanting:
                    record.add_run(first_id, self._wanting, cluster)
            sending.store(self._again(), sending.allocate(self._wanting, record), record)

    def _to_go_on_with(
        self, found: list[Unfinished], cluster: str, address: bytes, first_id: int | None
    ) -> Unfinished | None:
        """Returns None only if all interrupted submits were to other clusters. Raises BadUsage if none fits."""
        refusal = ""
        for record in found:
            are_known = bool(cluster and record.cluster())
            if are_known and cluster != record.cluster():
                continue
            if first_id is not None and first_id == record.runs()[0][0]:
                return record
            its_address, its_options = record.command()
            if not are_known and its_address != address:
                difference = "in a cluster that it named differently"
            elif first_id is not None or its_options != _digest(self._typed):
                difference = "with another handler or other options"
            elif not (difference := self._change_since(record)):
                note(f"going on with an earlier submit of these tasks, which was interrupted ({record.path})")
                return record
            refusal = (
                f"{self._file}: an earlier submit of this file was interrupted, and may have stored tasks "
                f"{difference}. Nothing was submitted. To go on, undo the change. To submit the whole file as new "
                f"tasks, delete {record.path}"
            )
        if refusal:
            raise BadUsage(refusal)
        return None

    def _change_since(self, record: Unfinished) -> str:
        sent = record.sent()
        for before, (digest, batch) in zip(sent, self._again(), strict=False):
            if before != digest:
                return f"that have changed since, between {batch[0][0]} and {batch[-1][0]}"
        return "that are now missing at its end" if len(sent) > len(self._digests) else ""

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
        if "id" in task and not is_task_id(task["id"]):
            return f"id must be a text of decimal digits, or of k and 32 hexadecimal digits. {USE_KEY}"
        # Nobody can tell whether a program holds a number for a task that it has not submitted yet. An id that
        # begins with k is computed from a key, or random.
        if "id" in task and not self._keeps_ids and not task["id"].startswith("k"):
            return f"id {quoted(task['id'])} may belong to another task of the cluster. {USE_KEY}. {KEEP_IDS}"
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
