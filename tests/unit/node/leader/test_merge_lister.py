"""The ledger forgets into which task another was merged only when the log can tell a flow all that it needs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.children import child_of, children_of
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.leader import merge_lister
from oncekeeper.node.leader.merge_lister import MergeLister
from oncekeeper.sql.outbox_look import OutboxLook
from tests.unit.raft.test_ledger_values import B, Values

MERGED = ids_of([2, 3, 5])
EMPTY = OutboxLook(numbers=(None,))
WAITING = OutboxLook(numbers=((7, 9),))


class Ended(Values):
    """2 and 3 have ended with 1, which has a child; and 5 with 4, which has none."""

    def __init__(self, *looks: OutboxLook | None) -> None:
        super().__init__(ValueRule("page", unique="waiting"))
        self.log = MemoryLog(1)
        self.looks = list(looks)
        self.log.append([child_of(1, TaskBatch(handler="h", ids=ids_of([9]), bodies=(b"{}",)))])
        self.admit(1, 2, 3)
        self.admit(4, 5, key=B)
        self.start(1, 4)
        self.end(1)
        self.end(4)

    async def run(self, work: Callable[[Any], Any]) -> Any:
        return work(self.log)

    query = run

    async def list_all(self: Any) -> None:
        async def propose(commands: Any) -> None:
            self.apply(*commands)

        async def look(_: float) -> OutboxLook | None:
            return self.looks.pop(0)

        await MergeLister(self.ledger, self, propose, lambda: True, look, print).list_all()


@pytest.mark.parametrize(
    ("looks", "may_have_rows"),
    [
        ([None], False),
        ([EMPTY], False),
        ([WAITING, EMPTY], False),
        ([WAITING, WAITING], True),
        ([OutboxLook(is_unknown=True)], True),
    ],
)
async def test_the_log_gets_the_links_to_the_tasks_that_may_have_children(
    looks: list[OutboxLook | None], may_have_rows: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merge_lister, "PASS_S", 0)
    it = Ended(*looks)
    await it.list_all()
    assert children_of(MERGED, it.log).leads == {2: 1, 3: 1} | ({5: 4} if may_have_rows else {})
    assert it.ledger.leads_of(MERGED) == []


async def test_the_ledger_keeps_the_links_that_were_not_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise Unsent("the log is away")

    it = Ended(None)
    monkeypatch.setattr(MemoryLog, "keep_lists", refuse)
    with pytest.raises(Unsent):
        await it.list_all()
    assert it.ledger.leads_of(MERGED) == [1, 4]
