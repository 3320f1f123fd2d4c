"""People are told if the leader cannot finish the writes of dead writers."""

from __future__ import annotations

from oncekeeper.log.port import UnknownAppend
from oncekeeper.node.leader.write_finisher import WriteFinisher


class Stage:
    def __init__(self) -> None:
        self.is_leader = True
        self.calls = 0
        self.notes: dict[str, str] = {}
        self.finisher = WriteFinisher(self, lambda: self.is_leader, lambda: True, self.notes)

    async def run(self, work):
        return work(self)

    def finish_writes(self) -> None:
        self.calls += 1
        raise UnknownAppend("refused")

    async def after(self, turns: int) -> list[str]:
        for _ in range(turns):
            await self.finisher.turn()
        return list(self.notes.values())


async def test_only_a_lasting_failure_is_told_and_only_by_the_leader() -> None:
    stage = Stage()
    assert await stage.after(WriteFinisher.FAILURES_MAX - 1) == []
    assert await stage.after(1) == ["tasks whose submit was interrupted may wait to be stored: refused"]
    stage.is_leader = False
    assert (await stage.after(1), stage.calls) == ([], WriteFinisher.FAILURES_MAX)
