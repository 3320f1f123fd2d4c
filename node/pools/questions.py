"""What the node itself asks its workers: whether bodies fit a handler, and whether a lost task took effect.

Such a Work has no effect, and the coordinator knows nothing of it. So the answers come here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.pools.events import WorkerStartError
from oncekeeper.worker.messages import Ended, Mode, Part, Report, Work

VALIDATE_TRIES = 3
VALIDATE_S = 10.0
RESULT_S = 2.0  # a person waits, and the run compares the result with its type in any case
VALIDATED_BYTES_MAX = 4 * 1024 * 1024  # bodies in one question; a client may submit more at once


class Question:
    """An open question. A worker may report its answer in several parts."""

    def __init__(self, tasks: int) -> None:
        self.left = tasks
        """How many of its tasks have no answer yet."""
        self.answer: asyncio.Future[Part] = asyncio.get_running_loop().create_future()
        """Gets the first part that did not end DONE, or else a part that did, once all have."""

    def take(self, parts: Sequence[Part]) -> None:
        self.left -= sum(part.count for part in parts)
        wrong = next((part for part in parts if part.ended is not Ended.DONE), None)
        if not self.answer.done() and (wrong is not None or not self.left):
            self.answer.set_result(wrong or parts[0])


class Questions:
    def __init__(self, submit: Callable[[Work], None]) -> None:
        self._submit = submit
        self._number = 0  # of the last question; negative, so that it differs from the coordinator's numbers
        self._open: dict[int, Question] = {}
        """The questions with such tasks, by the number of their Work."""

    async def validate(
        self, handler: str, bodies: Sequence[bytes], queue: str = "", compares: bool = False
    ) -> tuple[int, str] | None:
        """Returns the position of the first body that does not fit the handler's types, and why; None if all fit.

        ``queue`` decides which remote workers may get them. Raises WorkerStartError if no worker lives long enough
        to answer. ``compares``: as in ``Work``.
        """
        at = size = 0
        for end, body in enumerate(bodies):
            if size and size + len(body) > VALIDATED_BYTES_MAX:
                if wrong := await self._validate(handler, queue, bodies, at, end, compares):
                    return wrong
                at = end
                size = 0
            size += len(body)
        return await self._validate(handler, queue, bodies, at, len(bodies), compares)

    async def _validate(
        self, handler: str, queue: str, bodies: Sequence[bytes], at: int, end: int, compares: bool
    ) -> tuple[int, str] | None:
        ids = Ids(((1, end - at),))
        some = tuple(bodies[at:end])
        work = Work(0, Mode.VALIDATE, handler, ids, 0, 0, 0, some, queue=queue, compares=compares)
        for _ in range(VALIDATE_TRIES):
            try:
                async with asyncio.timeout(VALIDATE_S):
                    part = await self.ask(work)
            except TimeoutError:  # a task holds up the whole process; another worker may have started since
                error = f"no answer within {VALIDATE_S} s"
                continue
            if part.ended is Ended.DONE:
                return None
            if part.ended is Ended.INVALID:
                return at + part.at, part.error
            error = part.error
        raise WorkerStartError(f"no worker could validate: {error}")

    async def result_refusal(self, handler: str, queue: str, result: bytes) -> str:
        """As ``NodeApi.result_refusal``."""
        work = Work(
            0, Mode.VALIDATE, handler, Ids(((1, 1),)), 0, 0, 0, (result,), queue=queue, of_results=True
        )
        try:
            async with asyncio.timeout(RESULT_S):
                part = await self.ask(work)
        except TimeoutError:
            return ""
        return part.error if part.ended is Ended.FALSE else ""

    async def ask(self, work: Work) -> Part:
        """Runs a Work that has no effect, under a number of our own, and returns how it ended."""
        self._number -= 1
        self._submit(replace(work, number=self._number))
        question = self._open[self._number] = Question(len(work.bodies))
        return await question.answer

    def answered(self, reports: Iterable[Report]) -> list[Report]:
        """Takes the answers out of what workers have reported, and returns the other reports."""
        others = []
        for report in reports:
            question = self._open.get(report.number)
            if question is None:
                others.append(report)
                continue
            question.take(report.parts)
            if not question.left:
                del self._open[report.number]
        return others
