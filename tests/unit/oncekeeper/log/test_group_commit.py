"""Submits that share a commit. What all logs must do with them is in tests/support/log_suite.py."""

from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from oncekeeper.dedup.ids import keyed_id
from oncekeeper.errors import KeyConflict
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.group_commit import store_together
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Appended, TooLarge, UnknownAppend, Unsent
from tests.support.log_suite import everything, keyed, run


def commits_of(log):
    return mock.patch.object(log, "_write", wraps=log._write)


def other(batch):
    return replace(batch, bodies=(b'{"other":1}',) * len(batch))


def content(log):
    rows = [row.batch for found in everything(log).values() for row in found]
    return sorted(
        (str(task_id), body) for row in rows for task_id, body in zip(row.ids, row.bodies, strict=True)
    )


def test_many_submits_take_one_commit():
    log = MemoryLog(4)
    with commits_of(log) as write:
        outcomes, _ = store_together(log, [[run(n, 1)] if n % 2 else [keyed(f"k{n}")] for n in range(1, 51)])
    assert (outcomes, write.call_count, len(content(log))) == ([0] * 50, 1, 50)


def test_a_conflict_costs_the_others_no_commits_of_their_own():
    log = MemoryLog(4)
    log.append([keyed("taken")])
    submits = [[keyed(f"k{n}")] for n in range(20)]
    submits[7] = [run(1, 1), other(keyed("taken"))]
    with commits_of(log) as write:
        outcomes, _ = store_together(log, submits)
    assert isinstance(outcomes.pop(7), KeyConflict)
    assert (outcomes, write.call_count, log.find(1)) == ([0] * 19, 3, [])


@given(
    st.lists(st.tuples(st.lists(st.sampled_from("abcde"), min_size=1, max_size=2), st.booleans()), max_size=8)
)
def test_each_submit_ends_as_if_they_had_come_one_after_the_other(drawn):
    submits = [[other(keyed(*keys)) if differs else keyed(*keys)] for keys, differs in drawn]
    shared = MemoryLog(4)
    single = MemoryLog(4)
    together = store_together(shared, submits).outcomes
    in_turn = [store_together(single, [submit]).outcomes[0] for submit in submits]
    assert list(map(str, together)) == list(map(str, in_turn))
    assert content(shared) == content(single)


@pytest.mark.parametrize("error", [Unsent("the disk is full"), UnknownAppend("the disk failed")])
def test_a_log_that_fails_is_asked_once_and_all_get_its_error(error):
    log = MemoryLog(4)
    with mock.patch.object(log, "_write", side_effect=error) as write:
        outcomes, grown = store_together(log, [[run(1, 1)], [keyed("a")], [run(2, 1)]])
    assert [(type(each), str(each)) for each in outcomes] == [(type(error), str(error))] * 3
    assert (write.call_count, grown, len(set(map(id, outcomes)))) == (1, set(), 3)


def test_a_topic_or_a_task_that_is_refused_takes_no_others_along():
    class Topics(LogDefaults):
        def append(self, batches):
            if any(batch.queue == "forbidden" for batch in batches):
                raise Unsent("not authorized")
            if any(keyed_id("default", "large") in batch.ids.keys for batch in batches):
                raise TooLarge("too large")
            return [Appended(3, 0, 1)]

    submits = [[run(1, 1)], [replace(run(2, 1), queue="forbidden")], [keyed("large")], [keyed("small")]]
    outcomes, grown = store_together(Topics(), submits)
    assert (list(map(str, outcomes)), grown) == (["0", "not authorized", "too large", "None"], {3})
