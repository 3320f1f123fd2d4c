"""A stored revoke counts for what was sent before it, and for nothing else."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from oncekeeper.celery import revokes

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
