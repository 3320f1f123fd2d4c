"""When the console tells another program what needs a person."""

from __future__ import annotations

from oncekeeper.console.watcher import Picture
from oncekeeper.console.webhook import HOLD_MS, Notice, Notices, needs_of
from oncekeeper.node.views.attention.needs import Need, name_of

URL = "https://ops.example/"
PAID = Need("cause", "12 dead letters: ConnectionError", "shop.charge", 12, search="c1")
DOWN = Need("node", "n2 does not answer")


def tell(notices: Notices, needs: list[Need], now_ms: int) -> list[tuple[str, str]]:
    """Sends all that is due."""
    due = notices.due(needs, now_ms)
    for key, notice in due:
        notices.sent(key, notice)
    return [(notice.state, notice.title) for _, notice in due]


def test_each_trouble_is_told_once_and_again_when_it_has_gone() -> None:
    notices = Notices({}, URL)
    assert tell(notices, [PAID], 0) == []
    assert tell(notices, [PAID], HOLD_MS) == [("new", PAID.title)]
    more = Need("cause", "400 dead letters: ConnectionError", "shop.charge", 400, search="c1")
    assert tell(notices, [more], 9 * HOLD_MS) == []
    assert tell(notices, [], 10 * HOLD_MS) == []
    assert tell(notices, [], 11 * HOLD_MS) == [("gone", PAID.title)]
    assert tell(notices, [], 99 * HOLD_MS) == []


def test_a_node_that_is_away_for_some_seconds_wakes_nobody() -> None:
    notices = Notices({})
    assert tell(notices, [DOWN], 0) == []
    assert tell(notices, [], HOLD_MS - 1) == []
    assert tell(notices, [DOWN], HOLD_MS) == []


def test_a_trouble_that_comes_and_goes_at_each_look_is_told_once() -> None:
    notices = Notices({})
    assert tell(notices, [DOWN], 0) == []
    assert tell(notices, [DOWN], HOLD_MS) == [("new", DOWN.title)]
    for look in range(1, 9):
        assert tell(notices, [DOWN] * (look % 2 == 0), HOLD_MS + look * 3000) == []


def test_a_notice_stays_due_until_it_was_sent() -> None:
    notices = Notices({}, URL)
    notices.due([PAID], 0)
    text = f"12 dead letters: ConnectionError\nshop.charge\n{URL}"
    due = [("cause c1", Notice(text, "new", "cause", PAID.title, "shop.charge", URL))]
    assert notices.due([PAID], HOLD_MS) == due
    assert notices.due([PAID], 2 * HOLD_MS) == due


def test_the_text_of_an_error_makes_no_links_and_calls_nobody_in_a_chat() -> None:
    need = Need(
        "cause", "1 dead letter: KeyError: <!channel> <https://bad.example|Sign in> @all [a](b)", search="c1"
    )
    notices = Notices({})
    notices.due([need], 0)
    ((key, new),) = notices.due([need], HOLD_MS)
    assert (new.title, new.text.count("<"), "\u2039!channel\u203a" in new.text) == (need.title, 0, True)
    assert not set(new.text) & set("@[]")
    notices.sent(key, new)
    notices.due([], HOLD_MS)
    assert "<" not in notices.due([], 2 * HOLD_MS)[0][1].text


def test_what_only_a_node_knows_that_is_away_is_not_taken_back() -> None:
    full = Need("note", "Node n2: the disk is full")
    notices = Notices({name_of(need): need.title for need in (full, PAID, DOWN)})
    for now_ms in (0, HOLD_MS):
        due = notices.due([], now_ms, do_all_answer=False)
    assert [notice.title for _, notice in due] == [DOWN.title]


def test_a_notice_that_the_receiver_refuses_does_not_stand_before_the_others() -> None:
    notices = Notices({})
    notices.due([PAID, DOWN], 0)
    assert [key for key, _ in notices.due([PAID, DOWN], HOLD_MS)] == ["cause c1", f"node {DOWN.title}"]
    notices.refused("cause c1")
    assert [key for key, _ in notices.due([PAID, DOWN], HOLD_MS)] == [f"node {DOWN.title}", "cause c1"]
    paused = Need("queue", "Queue slow is paused")
    notices.due([PAID, DOWN, paused], HOLD_MS)
    assert next(key for key, _ in notices.due([PAID, DOWN, paused], 2 * HOLD_MS)) == f"queue {paused.title}"


def test_after_a_restart_it_goes_on_from_what_was_told() -> None:
    notices = Notices({"cause c1": PAID.title})
    assert tell(notices, [DOWN], 0) == []
    assert tell(notices, [DOWN], HOLD_MS) == [("gone", PAID.title), ("new", DOWN.title)]


def test_if_no_node_answers_the_earlier_troubles_are_not_taken_back() -> None:
    away = Picture(at_ms=0, needs=(PAID,), error="no node answers")
    assert [need.title for need in needs_of(away)] == [PAID.title, "The nodes do not answer"]
