"""The executed set against a plain set, by random calls; and bugs planted in it, which this catches."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Sequence
from functools import cache
from itertools import islice
from typing import Any, NamedTuple

import pytest
from bitarray import bitarray

from oncekeeper.dedup import bloom, key_generation, ranges
from oncekeeper.dedup.bloom import FilterView, Hashes
from oncekeeper.dedup.executed import ExecutedSet
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.key_generation import GenerationView, KeyGeneration
from oncekeeper.dedup.ranges import CONTAINER_IDS, Container
from tests.support.searches import tries

RETENTION_MS = 1_000


@cache
def key_of(number: int) -> bytes:
    return hashlib.blake2b(str(number).encode(), digest_size=16).digest()


class Step(NamedTuple):
    name: str  # add, retire, restore, view
    ids: Ids
    passed_ms: int


def drawn(seed: int) -> list[Step]:
    """Random calls. Range ids lie around the borders of containers, where the forms change, or fill whole ones."""
    draw = random.Random(seed)
    names = ["add", "add", "add", "add", "retire", "restore", "view"]
    return [
        Step(draw.choice(names), Ids(drawn_runs(draw), drawn_keys(draw)), draw.randrange(151))
        for _ in range(draw.randrange(1, 15))
    ]


def drawn_runs(draw: random.Random) -> tuple[tuple[int, int], ...]:
    def start() -> int:
        return max(1, draw.randrange(4) * CONTAINER_IDS + draw.randrange(-30, 61))

    if draw.random() < 0.5:
        whole = [CONTAINER_IDS - 7, CONTAINER_IDS, 2 * CONTAINER_IDS + 9]
        counts = [draw.choice([draw.randrange(1, 41), draw.choice(whole)]) for _ in range(draw.randrange(5))]
        return tuple((start(), count) for count in counts)
    # Many short runs make a bitmap, and the ids between them make it a run list again.
    first = start()
    gap = draw.choice([2, 3])
    return tuple((first + number * gap, 1) for number in range(draw.randrange(5, 31)))


def drawn_keys(draw: random.Random) -> tuple[bytes, ...]:
    start = draw.randrange(2_001)
    count = draw.randrange(draw.choice([20, 400, 900]))
    twice = [draw.randrange(2_401) for _ in range(draw.randrange(6))]
    return tuple(key_of(number) for number in [*range(start, start + count), *twice])


class Model:
    """What must be so, said plainly: range ids as bits of an int, keys with the generation that took them."""

    def __init__(self) -> None:
        self.bits = 0
        self.generations: list[tuple[int, dict[bytes, int]]] = []  # start, key -> time

    def knows(self, ids: Ids) -> list[tuple[int, bool]]:
        pieces = []
        for start, count in ids.runs:
            text = bin((self.bits >> start) & ((1 << count) - 1) | 1 << count)[:2:-1]
            pieces.append(text)
        known = {key for _, keys in self.generations for key in keys}
        pieces.append("".join("1" if key in known else "0" for key in ids.keys))
        return run_lengths("".join(pieces))

    def add(self, ids: Ids, now_ms: int) -> int:
        before = self.count
        for start, count in ids.runs:
            self.bits |= ((1 << count) - 1) << start
        known = {key for _, keys in self.generations for key in keys}
        new = [key for key in ids.keys if key not in known]
        if new and (not self.generations or now_ms - self.generations[-1][0] >= RETENTION_MS // 4):
            self.generations.append((now_ms, {}))
        for key in new:
            self.generations[-1][1][key] = now_ms
        return self.count - before

    def retire(self, now_ms: int) -> int:
        before = self.count
        self.generations = [g for g in self.generations if now_ms - max(g[1].values()) <= RETENTION_MS]
        return before - self.count

    @property
    def count(self) -> int:
        return self.bits.bit_count() + sum(len(keys) for _, keys in self.generations)


def run_lengths(text: str) -> list[tuple[int, bool]]:
    spans: list[tuple[int, bool]] = []
    at = 0
    while at < len(text):
        end = text.find("0" if text[at] == "1" else "1", at)
        end = len(text) if end < 0 else end
        spans.append((end - at, text[at] == "1"))
        at = end
    return spans


class Reader:
    """Takes a few pieces of a view between the changes of its set, as a slow thread would."""

    def __init__(self, executed: ExecutedSet) -> None:
        self.wanted = executed.snapshot()
        self.pieces = executed.view().pieces()
        self.got = b""

    def read(self, pieces: int | None) -> None:
        self.got += b"".join(islice(self.pieces, pieces))


def check(steps: list[Step], error_rate: float = 0.5) -> None:
    """Do ``steps`` and compare every answer. At this error rate false positives are all over the place."""
    executed = ExecutedSet(77, RETENTION_MS, error_rate)
    straight = ExecutedSet(77, RETENTION_MS, error_rate)  # the same calls, but never restored
    model = Model()
    readers: list[Reader] = []
    now_ms = 0
    for name, ids, passed_ms in steps:
        now_ms += passed_ms
        for reader in readers:
            reader.read(4)
        assert executed.spans(ids) == model.knows(ids)
        if name == "add":
            new = model.add(ids, now_ms)
            assert executed.add(ids, now_ms) == new
            assert straight.add(ids, now_ms) == new
            assert executed.spans(ids) == ([(len(ids), True)] if len(ids) else [])
        elif name == "retire":
            retired = model.retire(now_ms)
            assert executed.retire(now_ms) == retired
            assert straight.retire(now_ms) == retired
        elif name == "view":
            readers.append(Reader(straight))
        else:
            executed = ExecutedSet.restore(executed.snapshot())
        assert executed.count == model.count
    everything = Ids(((1, 8 * CONTAINER_IDS),), tuple(key_of(n) for n in range(2_500)))
    assert executed.spans(everything) == model.knows(everything)
    assert executed.snapshot() == straight.snapshot()
    for reader in readers:
        reader.read(None)
        assert reader.got == reader.wanted


def check_all(seeds: range, error_rate: float = 0.5) -> None:
    for seed in seeds:
        try:
            check(drawn(seed), error_rate)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sizes at which a few hundred ids see every change of form."""
    monkeypatch.setattr(ranges, "RUNS_MAX", 6)
    monkeypatch.setattr(key_generation, "FILTER_KEYS_MIN", 16)
    monkeypatch.setattr(key_generation, "_FILL", 4)
    monkeypatch.setattr(key_generation, "_BUCKETS_PER_PIECE", 8)
    monkeypatch.setattr(bloom, "PIECE_BYTES", 64)


@pytest.mark.parametrize("block", range(tries(4)))
def test_the_executed_set_answers_exactly_restores_to_equal_bytes_and_is_read_while_it_changes(
    block: int,
) -> None:
    check_all(range(50 * block, 50 * block + 50))


def test_a_filter_that_errs_always_loses_no_task() -> None:
    check_all(range(tries(30)), error_rate=0.999)


@pytest.mark.parametrize("seed", range(tries(50)))
def test_equal_range_ids_are_equal_bytes_in_whatever_order_they_came(seed: int) -> None:
    draw = random.Random(seed)
    runs = [run for _ in range(3) for run in drawn_runs(draw)]
    one = ExecutedSet(1)
    other = ExecutedSet(1)
    one.add(Ids(tuple(runs)), 0)
    draw.shuffle(runs)
    for start, count in runs:
        cut = draw.randint(1, count)
        for piece in ((start, cut), (start + cut, count - cut)):
            if piece[1]:
                other.add(Ids((piece,)), 0)
    assert one.snapshot() == other.snapshot()
    assert ExecutedSet.restore(one.snapshot()).snapshot() == one.snapshot()


# --- planted bugs ---------------------------------------------------------------------------------------------


def trust_the_filter(self: KeyGeneration, keys: Sequence[bytes], hashes: Hashes) -> bitarray:
    return self._filter.query(hashes)


def split_and_lose_what_moves(self: KeyGeneration) -> None:
    real_split(self)
    self._buckets[-1] = b""


def replace_the_filter_without_carrying(self: KeyGeneration, added: int) -> None:
    real_tend(self, added)
    if self._next is not None:
        self._filter = self._next
        self._next = None


def bounds_that_do_not_touch(self: Container, low: int, high: int) -> int:
    new = real_bounds(self, low, high)
    if high in self.bounds:
        self.bounds[self.bounds.index(high)] = high - 1 if high - low > 1 else high
    return new


def runs_counted_wrong(self: Container, bits: bitarray, low: int, high: int) -> int:
    runs = self.run_count
    new = real_bits(self, bits, low, high)
    self.run_count = max(runs, self.run_count)
    return new


def keep_nothing(self: GenerationView | FilterView, places: Sequence[int]) -> None:
    """The reader gets what was added after its moment."""


real_split = KeyGeneration._split
real_tend = KeyGeneration._tend_filter
real_bounds = Container._add_to_bounds
real_bits = Container._add_to_bits
real_retire = ExecutedSet.retire


def retire_early(self: ExecutedSet, now_ms: int) -> int:
    return real_retire(self, now_ms + RETENTION_MS)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (KeyGeneration, "find", trust_the_filter),
        (KeyGeneration, "_split", split_and_lose_what_moves),
        (KeyGeneration, "_tend_filter", replace_the_filter_without_carrying),
        (GenerationView, "about_to_replace", keep_nothing),
        (FilterView, "about_to_set", keep_nothing),
        (Container, "_add_to_bounds", bounds_that_do_not_touch),
        (Container, "_add_to_bits", runs_counted_wrong),
        (ExecutedSet, "retire", retire_early),
    ],
)
def test_a_planted_bug_is_caught(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str, bug: Callable[..., Any]
) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises((AssertionError, ValueError)):
        check_all(range(2_000))
