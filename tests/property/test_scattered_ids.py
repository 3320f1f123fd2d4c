"""The map and the set of range ids against a dict and a set, with ids that are scattered one by one."""

from __future__ import annotations

from random import Random

import pytest

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.dedup.ranges import CONTAINER_IDS, RangeSet
from oncekeeper.dedup.runmap import MANY_RUNS, RunMap, in_spans


def some_ids(random: Random, first: int, width: int) -> Ids:
    """Returns runs in no order, which may overlap."""
    runs = random.choice((1, 2, MANY_RUNS, 3 * MANY_RUNS))
    counts = random.choice(((1,), (1, 1, 2, 3), (1, 40)))
    return Ids(tuple((first + random.randrange(width), random.choice(counts)) for _ in range(runs)))


@pytest.mark.thinned(3)
@pytest.mark.parametrize("width", [30, 300, 3_000])
def test_the_map_has_the_values_of_a_dict_in_the_fewest_runs(width: int) -> None:
    random = Random(width)
    runs = RunMap()
    plain = {}
    for _ in range(400):
        ids = some_ids(random, 1, width)
        assert runs.spans(ids) == in_spans(map(plain.get, ids))
        if value := random.randrange(4):
            runs.set(ids, [value])  # equal values need not be the same object
            plain.update({each: [value] for each in ids})
        else:
            assert runs.remove(ids) == len([plain.pop(each) for each in set(ids) & plain.keys()])

        fewest = [
            (Ids((run,)), [value])
            for value in (1, 2, 3)
            for run in ids_of(sorted(each for each in plain if plain[each] == [value])).runs
        ]
        assert list(runs.items()) == sorted(fewest, key=lambda item: item[0].runs)
        assert (len(runs), runs.runs) == (len(plain), len(fewest))


def test_the_set_has_the_same_bytes_in_whatever_order_its_ids_came() -> None:
    random = Random(0)
    scattered = RangeSet()
    plain = set()
    for _ in range(500):  # enough for bitmaps on both sides of a container's end
        ids = some_ids(random, CONTAINER_IDS - 20_000, 40_000)
        ids = Ids((*ids.runs, (CONTAINER_IDS + random.randrange(-200, 200), 1)))
        assert scattered.spans(ids.runs) == in_spans(each in plain for each in ids)
        for start, count in ids.runs:
            assert scattered.add(start, count) == len({*range(start, start + count)} - plain)
            plain.update(range(start, start + count))

    in_order = RangeSet()
    for start, count in ids_of(sorted(plain)).runs:
        in_order.add(start, count)
    saved = b"".join(scattered.snapshot())
    assert saved == b"".join(in_order.snapshot())
    assert len(saved) > 2 * CONTAINER_IDS // 8
    assert RangeSet.restore(ByteReader.of(saved)).count == len(plain)
