"""Sets of runs behave like plain sets of ids."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.views.task.id_sets import ByIds, IdSet

IDS = st.builds(
    Ids,
    st.lists(st.tuples(st.integers(1, 60), st.integers(1, 12)), max_size=4).map(tuple),
    st.lists(st.sampled_from([b"a" * 16, b"b" * 16, b"c" * 16]), max_size=2).map(tuple),
)


@given(st.lists(IDS, max_size=4), IDS)
def test_union_intersection_difference_and_index_agree_with_plain_sets(parts: list[Ids], other: Ids) -> None:
    plain = {each for part in parts for each in part}
    union = IdSet(parts)
    assert (set(union.ids), union.size) == (plain, len(plain))
    assert set(union.common(other)) == set(other) & plain == {each for each in other if each in union}
    assert set(union.others(other)) == set(other) - plain
    index = ByIds[int]()
    for at, part in enumerate(parts):
        index.add(part, at)
    assert sorted(index.of(IdSet([other]))) == [at for at, part in enumerate(parts) if set(part) & set(other)]
