"""Ordered tasks keep their order while a search for strays cannot read the log."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.pages import PartitionCursor
from oncekeeper.node.coordinator.base.stray_search import StraySearch
from oncekeeper.node.coordinator.waiting.stray_notes import NOTED_MS
from oncekeeper.node.effects import stray_searcher
from tests.property.test_strays import put_each
from tests.property.test_value_lines import ORDERED, SlowStoreNode, ValueWorld, never_fails


class RetryingNode(SlowStoreNode):
    """Repeats a failed step of a search, as StraySearcher does."""

    failed = None

    def perform(self, effect):
        try:
            super().perform(effect)
        except LogUnusable:
            assert isinstance(effect, StraySearch)
            self.failed = effect

    def answer_all(self):
        if step := self.failed:
            self.failed = None
            self.perform(step)
        super().answer_all()


class RetryingWorld(ValueWorld):
    def new_node(self, name, incarnation):
        return RetryingNode(self, name, incarnation)


@pytest.mark.parametrize("error", [KeyMissing, LogUnusable])
@pytest.mark.parametrize("lasts_ms", [3_000, 2 * NOTED_MS])
def test_no_task_passes_the_strays_of_a_partition_that_cannot_be_searched(monkeypatch, error, lasts_ms):
    never_fails(monkeypatch)
    world = RetryingWorld(1, {"app.book": ORDERED})
    world.put("app.book", [1])
    world.work(5)
    read = PartitionCursor.read

    def read_others(cursor, log):
        if cursor.partition == 0:
            raise error("not now")
        return read(cursor, log)

    with monkeypatch.context() as failing:
        failing.setattr(PartitionCursor, "read", read_others)
        ids = put_each(world, [""] * 20)
        for _ in range(lasts_ms // 1_000):
            world.work(1)
            world.pass_time(900)
        ids += put_each(world, [ORDERED.text] * 3)
        world.work(10)
    world.check_end()
    assert world.starts_of(7) == ids


async def test_a_search_names_the_missing_key_until_it_can_go_on(monkeypatch):
    monkeypatch.setattr(stray_searcher, "DISK_RETRY_MS", 0)
    notes = {}
    seen = []

    async def query(work):
        seen.append(notes.get("strays", ""))
        return work(None)

    search = Mock(step=Mock(side_effect=[KeyMissing("key 1a is missing"), "searched"]))
    assert await stray_searcher.StraySearcher(Mock(query=query), notes).step(search) == "searched"
    assert (["key 1a is missing" in each for each in seen], notes) == ([False, True], {})
