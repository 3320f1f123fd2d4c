"""An undo runs once, wherever the function also calls it by hand."""

from collections import Counter
from contextlib import suppress

import pytest

from oncekeeper import StepFailed, workflows
from oncekeeper.runs import debts
from oncekeeper.worker.handlers import calls_of_app
from tests.support.workflow_shop import BookingShop, letters


@pytest.fixture
def cluster(oncekeeper_cluster):
    return oncekeeper_cluster


@pytest.fixture
def shop(cluster):
    return BookingShop()


@pytest.fixture
def ways(shop):
    @shop.app.workflow
    def give_back(text: str, depth: int = 0, fails: bool = False) -> None:
        give_back(text, depth - 1) if depth else shop.unbook(text, text.upper())
        if fails:
            raise LookupError

    @shop.app.workflow
    def buy(text: str) -> None:
        shop.book(text)
        shop.book("broken")

    def failing_child(text):
        with suppress(StepFailed):
            give_back(text, fails=True)

    def in_block():
        with workflows.saga():
            shop.book("a")
            shop.book("broken")

    shop.broken = {"broken"}
    return {
        "call": lambda text: shop.unbook(text, result=text.upper()),
        "key": lambda text: shop.unbook.options(key="refund").submit(text, text.upper()),
        "child": give_back,
        "grandchild": lambda text: give_back(text, 1),
        "failing child": failing_child,
        "plainly": lambda: [shop.book("a"), shop.book("broken")],
        "in a block": in_block,
        "in a child": lambda: buy("a"),
    }


def play(shop, book, undo):
    def code():
        try:
            book()
        except StepFailed:
            undo("a")
            raise

    return shop.workflow(code).submit()


@pytest.mark.thinned(3)
@pytest.mark.parametrize(
    ("booked", "undone"),
    [("plainly", way) for way in ("key", "child", "grandchild", "failing child")]
    + [
        (booked, way)
        for booked in ("in a block", "in a child")
        for way in ("call", "key", "child", "grandchild", "failing child")
    ],
)
def test_an_undo_runs_once(cluster, shop, ways, booked, undone):
    run = play(shop, ways[booked], ways[undone])
    told = [each for each in letters(cluster) if "have not succeeded: shop.give_back" not in each]
    assert (len(told), run.status(), shop.done) == (1, "failed", ["a", "undo A"])


def test_a_child_that_was_begun_earlier_and_repeats_the_undo_of_a_block_is_named(cluster, shop, ways):
    @shop.app.workflow
    def later() -> None:
        workflows.sleep("1h")
        ways["call"]("a")

    def code():
        child = later.submit()
        with suppress(StepFailed):
            ways["in a block"]()
        child.result()

    shop.workflow(code).submit().result()
    assert ["these undos may have run twice" in each for each in letters(cluster)] == [True]


@pytest.mark.parametrize("way", ["call", "child"])
def test_a_step_that_a_child_takes_again_for_good_can_be_undone_by_hand(cluster, shop, ways, way):
    @shop.app.workflow
    def book_for_good(is_done: bool = False) -> None:
        if not is_done:
            shop.book("a")
            workflows.commit()
            book_for_good.restart(is_done=True)

    def code():
        with suppress(StepFailed):
            ways["in a block"]()
        book_for_good()
        ways[way]("a")

    shop.workflow(code).submit().result()
    assert (shop.done, letters(cluster)) == (["a", "undo A", "a", "undo A"], [])


@pytest.mark.thinned(3)
@pytest.mark.parametrize("where", ["child", "grandchild", "next round"])
@pytest.mark.parametrize("books", [True, False])
def test_a_parent_learns_of_a_step_that_its_child_takes_again_after_a_commit(
    cluster, shop, ways, where, books
):
    @shop.app.workflow
    def book_for_good(is_first: bool = True) -> None:
        workflows.commit()
        if is_first and where != "child":
            (book_for_good if where == "grandchild" else book_for_good.restart)(is_first=False)
        elif books:
            shop.book("a")
        workflows.commit()

    def code():
        with suppress(StepFailed):
            ways["in a block"]()
        try:
            book_for_good()
        finally:
            ways["call"]("a")

    shop.workflow(code).submit().result()
    assert (shop.done, letters(cluster)) == (["a", "undo A"] * (1 + books), [])


def test_a_step_that_is_taken_again_can_be_undone_by_hand(cluster, shop, ways):
    def code():
        with suppress(StepFailed):
            ways["in a block"]()
        shop.book("a")
        workflows.commit()
        ways["call"]("a")

    shop.workflow(code).submit().result()
    assert shop.done == ["a", "undo A", "a", "undo A"]


@pytest.mark.parametrize("way", ["cancel", "close"])
def test_an_undo_that_a_deploy_adds_counts_for_a_failed_run(cluster, shop, way):
    def code():
        shop.do("a")
        shop.unbook("b", shop.do("b"))
        raise LookupError

    run = shop.workflow(code).submit()
    cluster.run_until_idle()
    shop.do.undo(shop.unbook)
    cluster._world.infos |= {name: each.info for name, each in calls_of_app(shop.app).items()}
    run.cancel() if way == "cancel" else cluster.client.close_letter(
        cluster.describe(*cluster.dead_letters()).id, "given up"
    )
    assert (letters(cluster), shop.done) == ([], ["a", "b", "undo B", "undo A"])


@pytest.mark.parametrize("way", ["call", "child"])
@pytest.mark.parametrize("commits", [True, False])
def test_a_later_call_that_equals_an_undo_runs_after_a_commit_and_is_named_without(
    cluster, shop, ways, way, commits
):
    def code():
        with suppress(StepFailed):
            ways["in a block"]()
        if commits:
            workflows.commit()
        ways[way]("a")

    shop.workflow(code).submit().result()
    assert shop.done == ["a", "undo A"] + ["undo A"] * commits
    assert ["it has left out shop.unbook" in each for each in letters(cluster)] == [True] * (not commits)


@pytest.fixture(params=["DONE_MAX", "DONE_BYTES_MAX"])
def short_memory(request, monkeypatch):
    """A run remembers one undo, or passes on one."""
    monkeypatch.setattr(debts, request.param, {"DONE_MAX": 1, "DONE_BYTES_MAX": 40}[request.param])


def book_and_undo_two(shop):
    with suppress(LookupError), workflows.saga():
        shop.book("b")
        shop.book("a")
        raise LookupError


BOTH_UNDONE = ["b", "a", "undo A", "undo B"]


def stops(cluster):
    """Returns the dead letters, also those of stopped runs."""
    cluster._determinism = None  # it would raise for each stop
    cluster.advance("2m")
    return [*cluster.dead_letters().values()]


@pytest.mark.thinned(3)
@pytest.mark.parametrize("way", ["parent", "child", "grandchild", "restart"])
@pytest.mark.usefixtures("short_memory")
def test_a_call_that_may_repeat_a_forgotten_undo_stops_the_run(cluster, shop, ways, way):
    @shop.app.workflow
    def buy_two(is_done: bool = False) -> None:
        if is_done:
            return ways["call"]("a")
        book_and_undo_two(shop)
        return buy_two.restart(is_done=True) if way == "restart" else None

    def code():
        buy_two() if way in ("parent", "restart") else book_and_undo_two(shop)
        ways.get(way, ways["call"])("a")

    shop.workflow(code).submit()
    told = stops(cluster)
    assert shop.done == BOTH_UNDONE
    assert ["it calls the undo shop.unbook by hand" in each for each in told] == [True]


@pytest.mark.nightly
@pytest.mark.parametrize("commits", [True, False])
def test_such_a_run_goes_on_with_a_commit_or_without_the_call(cluster, shop, ways, monkeypatch, commits):
    monkeypatch.setattr(debts, "DONE_MAX", 1)

    def code(is_mended=False):
        book_and_undo_two(shop)
        ways["call"]("b")  # the run remembers this one
        shop.unbook("c", shop.book("c"))  # and owes this one
        if is_mended and commits:
            workflows.commit()
        if commits or not is_mended:
            with shop.app.together():
                shop.do.submit("d")
                ways["key"]("a")

    run = shop.workflow(code).submit()
    stops(cluster)
    assert (run.status(), shop.done) == ("stopped", [*BOTH_UNDONE, "c", "undo C"])
    shop.code = lambda: code(is_mended=True)
    run.retry()
    run.result()
    cluster.run_until_idle()
    assert sorted(shop.done[6:]) == ["d", "undo A"] * commits


@pytest.mark.nightly
@pytest.mark.parametrize("is_deep", [False, True])
@pytest.mark.usefixtures("short_memory")
def test_a_run_does_not_call_an_undo_that_its_child_may_have_called_and_forgotten(
    cluster, shop, ways, is_deep
):
    @shop.app.workflow
    def give_back_two() -> None:
        ways["call"]("a")
        ways["call"]("b")

    def both_ways():
        shop.book("b")
        shop.book("a")
        give_back_two()

    @shop.app.workflow
    def buy_and_give_back() -> None:
        both_ways()

    def code():
        buy_and_give_back() if is_deep else both_ways()
        shop.book("c")
        raise LookupError

    run = shop.workflow(code).submit()
    told = stops(cluster)
    assert (run.status(), shop.done) == ("stopped", [*BOTH_UNDONE, "c", "undo C"])
    assert sum("a child may have called the undo shop.unbook" in each for each in told) == 1
    run.cancel(force=True)
    assert sum('without these undos: shop.unbook {"text":"a"' in each for each in letters(cluster)) == 1


def test_an_earlier_child_that_repeats_a_forgotten_undo_is_named(cluster, shop, ways, monkeypatch):
    monkeypatch.setattr(debts, "DONE_MAX", 1)

    @shop.app.workflow
    def later() -> None:
        workflows.sleep("1h")
        ways["call"]("a")

    def code():
        child = later.submit()
        book_and_undo_two(shop)
        child.result()

    shop.workflow(code).submit().result()
    assert ["these undos may have run twice" in each for each in letters(cluster)] == [True]


MOVES = [("out", "A"), ("in", "A"), ("in", "B"), ("out", "B")]


@pytest.mark.parametrize("ending", ["", "fails", "commits"])
@pytest.mark.parametrize("child", [slice(0, 2), slice(1, 2), slice(1, 3), slice(2, 3), slice(3, 4)], ids=str)
@pytest.mark.nightly
def test_tasks_that_undo_each_other_leave_nothing_wherever_a_child_calls_them(cluster, shop, child, ending):
    stock = Counter()

    @shop.app.task
    def stock_in(site: str) -> None:
        stock[site] += 1

    @shop.app.task
    def stock_out(site: str) -> None:
        stock[site] -= 1

    stock_in.undo(stock_out)
    stock_out.undo(stock_in)

    def move(moves):
        for way, site in moves:
            (stock_in if way == "in" else stock_out)(site)

    @shop.app.workflow
    def hop() -> None:
        move(MOVES[child])
        if ending == "commits":
            workflows.commit()
        if ending == "fails":
            raise LookupError

    def code():
        move(MOVES[: child.start])
        hop()
        raise LookupError

    run = shop.workflow(code).submit()
    letters(cluster)
    # What a child makes final stays, unless it has taken back a step of its parent.
    stays = {"B": 1} if ending == "commits" and child.stop == 3 else {}
    assert (run.status(), {site: n for site, n in stock.items() if n}) == ("failed", stays)


@pytest.mark.parametrize("most", [2, 3])
def test_after_its_commit_a_child_calls_any_undo_that_its_parent_has_done(
    cluster, shop, ways, monkeypatch, most
):
    monkeypatch.setattr(debts, "DONE_MAX", most)

    @shop.app.workflow
    def child() -> None:
        workflows.commit()
        with suppress(LookupError), workflows.saga():
            shop.do("c")
            raise LookupError
        ways["call"]("b")

    @shop.do.undo
    def forget(text: str) -> None: ...

    shop.workflow(lambda: [book_and_undo_two(shop), child()]).submit().result()
    assert shop.done == [*BOTH_UNDONE, "c", "undo B"]


def test_two_calls_by_hand_are_two_steps(cluster, shop, ways):
    shop.workflow(lambda: [shop.book("a"), ways["call"]("a"), ways["call"]("a")]).submit().result()
    assert (shop.done, letters(cluster)) == (["a", "undo A", "undo A"], [])


def left_out(cluster):
    return ["it has left out shop.unbook" in each for each in letters(cluster)]


@pytest.fixture
def book_later(shop):
    @shop.app.workflow
    def book_later(books: bool = True, then_s: int = 0) -> None:
        workflows.sleep("1h")
        if books:
            shop.book("a")
        workflows.commit()
        workflows.sleep(then_s)

    return book_later


def clean_up(ways, way):
    try:
        pass
    finally:
        ways[way]("a")


@pytest.mark.parametrize("way", ["call", "child"])
@pytest.mark.parametrize("child_is", ["over", "open"])
def test_a_clean_up_is_named_if_it_is_left_out_after_an_earlier_child_has_taken_the_step_again(
    cluster, shop, ways, book_later, way, child_is
):
    def code():
        child = book_later.submit(then_s=86_400)
        with suppress(StepFailed):
            ways["in a block"]()
        child.result() if child_is == "over" else workflows.sleep("2h")
        clean_up(ways, way)

    shop.workflow(code).submit().result()
    assert (shop.done, left_out(cluster)) == (["a", "undo A", "a"], [True])


@pytest.mark.parametrize("taker", ["parent", "child"])
def test_it_is_named_if_the_step_is_taken_again_before_the_run_has_heard_of_the_undo(
    cluster, shop, ways, book_later, taker
):
    @shop.app.workflow
    def undo_and_wait() -> None:
        with suppress(StepFailed):
            ways["in a block"]()
        workflows.sleep("1d")

    def code():
        child = undo_and_wait.submit()
        if taker == "child":
            book_later()
        else:
            workflows.sleep("1h")
            shop.book("a")
            workflows.commit()
        child.result()
        clean_up(ways, "call")

    shop.workflow(code).submit().result()
    assert (shop.done, left_out(cluster)) == (["a", "undo A", "a"], [True])


def test_it_is_named_if_the_undo_was_not_passed_on_to_that_child(
    cluster, shop, ways, book_later, monkeypatch
):
    monkeypatch.setattr(debts, "DONE_BYTES_MAX", 40)
    shop.workflow(lambda: [book_and_undo_two(shop), book_later(), clean_up(ways, "call")]).submit().result()
    assert (shop.done, left_out(cluster)) == ([*BOTH_UNDONE, "a"], [True])


def test_it_is_named_after_a_restart_too(cluster, shop, ways, book_later):
    @shop.app.workflow
    def rounds(is_first: bool = True) -> None:
        if is_first:
            child = book_later.submit()
            with suppress(StepFailed):
                ways["in a block"]()
            child.result()
            rounds.restart(is_first=False)
        clean_up(ways, "call")

    rounds.submit().result()
    assert (shop.done, left_out(cluster)) == (["a", "undo A", "a"], [True])


@pytest.mark.parametrize("child", ["has ended before the undo", "has taken no step", "knows the undo"])
def test_it_is_not_named_if_no_child_can_have_taken_the_step_again(cluster, shop, ways, book_later, child):
    @shop.app.workflow
    def book_another() -> None:
        shop.book("b")
        workflows.commit()

    def code():
        if child == "has ended before the undo":
            book_another()
        idle = book_later.submit(books=False)
        with suppress(StepFailed):
            ways["in a block"]()
        idle.result()
        if child == "knows the undo":
            book_another()
        clean_up(ways, "call")

    shop.workflow(code).submit().result()
    assert ([each for each in shop.done if each != "b"], letters(cluster)) == (["a", "undo A"], [])
