"""A stored revoke counts for what was sent before it, and for nothing else."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import patch
from uuid import UUID

import msgspec
import pytest
from celery import Celery
from celery.worker import control, state
from celery.worker.request import Request
from hypothesis import given
from hypothesis import strategies as st
from kombu import Message
from kombu.utils import json

from oncekeeper.celery import revokes, stamped_headers

START_MS = 100_000 << 24
DAY_MS = 86_400_000
# Mostly near the borders of spans, where a wrong comparison would show.
moments = st.builds(
    lambda *digits: START_MS + int.from_bytes(bytes(digits)),
    st.sampled_from([0, 1, 2, 150]),
    *[st.sampled_from([0, 1, 100, 255])] * 3,
)


class Keys(dict):
    """In place of a client."""

    look_ups = 0

    def submit_many(self, handler, bodies, keys, **_):
        self.update(zip(keys, ((handler, msgspec.json.encode(body)) for body in bodies), strict=True))

    def _has_any_key(self, keys, queue, since):
        self.look_ups += 1
        return any(key in self for key in keys)


def at(now_ms: int):
    return patch.object(revokes, "time", SimpleNamespace(time_ns=lambda: now_ms * 1_000_000))


def is_revoked(keys: Keys, sent_ms: int, now_ms: int, kind: str = revokes.REVOKE) -> bool:
    with at(now_ms):
        return revokes.exists(keys, kind, "export-7", datetime.fromtimestamp(sent_ms / 1000, UTC))


@given(st.lists(st.tuples(moments, st.booleans()), max_size=4), moments, st.sampled_from([0, 5, DAY_MS]))
def test_a_revoke_counts_exactly_if_it_came_after_the_send(made, sent_ms, later_ms):
    keys = Keys()
    for revoked_ms, terminates in made:
        with at(revoked_ms):
            revokes.revoke(keys, "export-7", terminates, None)
    now_ms = max([sent_ms, *(each for each, _ in made)]) + later_ms
    after = [terminates for revoked_ms, terminates in made if revoked_ms >= sent_ms]
    found = [is_revoked(keys, sent_ms, now_ms, kind) for kind in (revokes.REVOKE, revokes.TERMINATE)]
    assert found == [bool(after), any(after)]


def test_an_id_that_was_never_revoked_needs_one_look_up():
    keys = Keys()
    assert (is_revoked(keys, START_MS, START_MS + 30 * DAY_MS), keys.look_ups) == (False, 1)


def test_earlier_releases_and_this_one_see_each_others_revokes():
    assert is_revoked(Keys({"revoke/export-7": None}), START_MS, START_MS + 1)
    revokes.revoke(keys := Keys(), "export-7", False, None)
    assert keys["revoke/export-7"] == ("celery.oncekeeper:revoke", b'{"id":"export-7","kind":"revoke"}')


def test_a_second_revoke_of_an_id_has_one_new_task_that_runs():
    keys = Keys()
    with at(START_MS):
        revokes.revoke(keys, "export-7", False, None)
    before = set(keys)
    with at(START_MS + DAY_MS):
        revokes.revoke(keys, "export-7", False, None)
    assert sum(not revokes.is_stamp(*keys[key]) for key in keys.keys() - before) == 1


scalars = st.sampled_from([0, 1, 1.0, 1.5, True, "1", "", "ü", UUID(int=1), str(UUID(int=1))])
items = scalars | st.sampled_from([[1], [1.0], {"x": 1, "y": 2}, {"y": 2, "x": True}])
headers = st.sampled_from("ab")
stamps = st.dictionaries(headers, items | st.lists(items, max_size=3))
APP = Celery(set_as_current=False)


def celery_drops(revoked, message_headers) -> bool:
    message = Message(headers=message_headers | {"id": "1", "task": "t"}, delivery_info={})
    task = SimpleNamespace(ignore_result=False)
    request = Request(message, app=APP, task=task, body=((), {}, {}), decoded=True)
    with patch.dict(state.revoked_stamps, clear=True), patch.object(Request, "_announce_revoked"):
        control.revoke_by_stamped_headers(None, revoked)
        return request.revoked()


@given(stamps | st.lists(st.sampled_from(["a=1", "a=", "b=1=2", "b=ü"])), stamps, st.lists(headers))
def test_a_stored_revoke_by_headers_drops_the_same_tasks_as_celerys_worker(revoked, values, stamped):
    revoked, task = json.loads(json.dumps([revoked, {"stamped_headers": stamped, "stamps": values}]))
    revokes.revoke_by_headers(keys := Keys(), stamped_headers.names_in_revoke(revoked), False, None)
    assert revokes.exists_by_headers(keys, revokes.REVOKE, task, None) == celery_drops(revoked, task)
    assert all(revokes.is_stamp(*each) for each in keys.values())


def test_a_revoke_by_headers_spares_what_is_sent_later():
    task = {"stamped_headers": ["batch"], "stamps": {"batch": 7}}
    with at(START_MS):
        revokes.revoke_by_headers(keys := Keys(), stamped_headers.names_in_revoke({"batch": 7}), False, None)
        sent = [datetime.fromtimestamp(START_MS / 1000 + each, UTC) for each in (-1, 1)]
        assert [revokes.exists_by_headers(keys, revokes.REVOKE, task, each) for each in sent] == [True, False]


@pytest.mark.parametrize("task", [{}, {"stamped_headers": None, "stamps": {}}, {"stamped_headers": []}])
def test_a_task_without_stamped_headers_needs_no_look_up_for_them(task):
    assert (revokes.exists_by_headers(keys := Keys(), revokes.REVOKE, task, None), keys.look_ups) == (
        False,
        0,
    )
