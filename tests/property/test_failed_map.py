"""The map of failed tasks answers as a ``RunMap`` does, wherever its pages end."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress

import msgspec
import pytest

from oncekeeper.dedup import sorted_records
from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.claims import Cancelled, Closed, Dead
from oncekeeper.dedup.failed import FailedMap, Failure
from oncekeeper.dedup.ids import RANGE_ID_MAX, Ids, ids_of
from oncekeeper.dedup.runmap import RunMap, batches
from tests.support.searches import tries

# The last text is also a key, so a page may hold the bytes of a key that is not there.
STATES = (
    Dead(3, 2, 10),
    Cancelled(0, "ann", 10),
    Cancelled(0, "ann", 300),
    Closed(0, "ann", 70_000, "\1" * 16),
)
KEYS = [bytes((number,)) * 16 for number in (*range(30), 255)]
KEYS += [key[:-1] + b"x" for key in KEYS[::3]]  # these share a prefix with another


def some_ids(chance: random.Random, first: int) -> Ids:
    runs = [(first + chance.randrange(120), chance.choice((1, 1, 2, 9))) for _ in range(chance.randrange(6))]
    return Ids(tuple(runs), tuple(chance.choices(KEYS, k=chance.randrange(6))))


def stored(failed: FailedMap) -> bytes:
    return b"".join(failed.view().pieces())


@pytest.mark.parametrize("seed", range(tries(12)))
def test_it_agrees_with_a_run_map_and_with_a_twin_that_is_restored(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sorted_records, "PAGE_RECORDS", 1 + seed % 3)
    monkeypatch.setattr(sorted_records, "BLOCK_RECORDS", 7)
    chance = random.Random(seed)
    first = (1, RANGE_ID_MAX - 127)[seed % 2]
    failed = FailedMap()
    twin = FailedMap()
    plain = RunMap[Failure]()
    for _ in range(120):
        view = failed.view()
        before = list(plain.items())
        ids = some_ids(chance, first)
        state = chance.choice((*STATES, None, None))
        plain.set(ids, state) if state else plain.remove(ids)
        for each in (failed, twin):
            each.remove(ids)
            if state:
                each.add(ids_of(dict.fromkeys(ids)), state)
        assert list(batches(view.each_run(), view.each_key())) == before
        assert (stored(twin), failed.entries) == (stored(failed), plain.runs)
        asked = some_ids(chance, first)
        assert failed.spans(asked) == twin.spans(asked) == plain.spans(asked)

        before_ms = chance.choice((-5, 10, 11, 301, 70_001))
        most = chance.choice((3, 1000))
        entries = [(Ids((run,)), each) for run, each in plain.each_run()]
        entries += [(Ids((), (key,)), each) for key, each in plain.each_key()]
        old = [entry for entry in entries if entry[1].at_ms < before_ms][:most]
        found = failed.older(before_ms, most)
        assert found == twin.older(before_ms, most)
        assert {one: each for ids, each in found for one in ids} == {
            one: each for ids, each in old for one in ids
        }
        if chance.random() < 0.1:
            twin = FailedMap()
            numbers = twin.restore(ByteReader.of(stored(failed)))
            assert numbers == Counter(type(each) for ids, each in entries for _ in ids)


def test_damaged_bytes_are_refused_or_make_a_map_that_can_be_read() -> None:
    failed = FailedMap()
    for number, state in enumerate(STATES):
        failed.add(Ids(((1 + 5 * number, 3),), (KEYS[number],)), state)
    data = stored(failed)
    asked = Ids(((1, 30),), tuple(KEYS))
    for at in range(len(data)):
        with pytest.raises(ValueError, match="end early"):
            FailedMap().restore(ByteReader.of(data[:at]))
        other = FailedMap()
        numbers = None
        with suppress(ValueError, msgspec.DecodeError):
            numbers = other.restore(ByteReader.of(data[:at] + bytes((data[at] ^ 0x84,)) + data[at + 1 :]))
        assert numbers is None or sum(count for count, _ in other.spans(asked)) == len(asked)
