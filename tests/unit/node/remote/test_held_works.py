"""What a remote worker remembers, and what a node takes from its reports."""

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.agent.held_works import Follower, HeldWorks
from oncekeeper.node.remote.sent_works import SentWorks
from oncekeeper.raft.ledger.commands import Fact
from oncekeeper.worker.messages import Ended, Mode, Part, Report, Work
from oncekeeper.worker.remote_messages import Ask, Outcomes, RunWork

FENCE = 50


def work(first, count, number=7, fence=FENCE, mode=Mode.RUN):
    return Work(number, mode, "shop.charge", Ids(((first, count),)), fence, 1, 0, (b"{}",) * count)


def report(number, *parts):
    return Report(number, parts, 1, 2, 0, 3)


def ask(first, count, session=20, live=(20,), last_session=20):
    return Ask(session, 9, FENCE, Ids(((first, count),)), live, last_session)


def ends(reports):
    return [(each.number, part.at, part.ended, part.results) for each in reports for part in each.parts]


def holding(first=1, count=3):
    held = HeldWorks()
    return held, held.take("n1", RunWork(10, "io", work(first, count))).number


def test_the_next_node_gets_the_ends_so_far_and_the_later_ones_at_its_own_positions():
    held, number = holding()
    list(held.ended(report(number, Part(0, 2, Ended.DONE, (b"1", b"2")))))
    assert ends(held.ask("n2", ask(2, 3))) == [(9, 0, Ended.DONE, (b"2",)), (9, 2, Ended.NOT_STARTED, None)]
    ((follower, told),) = held.ended(report(number, Part(2, 1, Ended.RAISED)))
    assert (follower, ends([told])) == (Follower("n2", 20, 9), [(9, 1, Ended.RAISED, None)])


def test_tasks_stay_with_a_node_that_is_alive_or_that_the_asking_one_does_not_know_yet():
    held, number = holding()
    assert held.ask("n2", ask(1, 3, live=(10, 20))) is None
    assert held.ask("n2", ask(1, 3, session=5, live=(5,), last_session=5)) is None
    assert [to for to, _ in held.ended(report(number, Part(0, 3, Ended.DONE)))] == [Follower("n1", 10, 7)]


def test_a_task_of_which_the_worker_said_that_it_has_not_got_it_is_refused_when_it_comes():
    held = HeldWorks()
    assert held.may_take(work(1, 1))
    assert ends(held.ask("n2", ask(1, 1))) == [(9, 0, Ended.NOT_STARTED, None)]
    later = work(1, 1, fence=FENCE + 1)
    check = work(1, 1, mode=Mode.CHECK)
    assert [held.may_take(each) for each in (work(1, 1), later, check)] == [False, True, True]


def test_an_end_is_forgotten_only_when_a_ledger_that_knows_the_claim_has_closed_it():
    held, number = holding(count=2)
    held.forget_settled(FENCE, ())
    list(held.ended(report(number, Part(0, 1, Ended.DONE), Part(1, 1, Ended.CRASHED))))
    held.forget_settled(FENCE - 1, ())
    held.forget_settled(FENCE, ((FENCE, Ids(((2, 1),))),))
    assert held.outcomes() == (
        Outcomes(FENCE, Ids(((1, 1),)), Fact.FINISHED),
        Outcomes(FENCE, Ids(((2, 1),)), Fact.STARTED),
    )
    held.forget_settled(FENCE, ((FENCE, Ids(((3, 1),))),))
    assert held.is_empty


def test_a_node_takes_only_the_first_report_on_each_task_and_only_from_the_worker_that_has_it():
    sent = SentWorks()
    sent.add(1, work(1, 3))
    wrong = (
        Part(2, 2, Ended.DONE),
        Part(-1, 1, Ended.DONE),
        Part(0, 0, Ended.DONE),
        Part(0, 2, Ended.DONE, (b"1",)),
    )
    assert sent.take(1, report(7, *wrong)) is sent.take(2, report(7, Part(0, 3, Ended.DONE))) is None
    assert ends([sent.take(1, report(7, Part(1, 1, Ended.RAISED)))[1]]) == [(7, 1, Ended.RAISED, None)]
    _, rest = sent.take(1, report(7, Part(0, 3, Ended.DONE, (b"0", b"1", b"2"))))
    assert (ends([rest]), bool(sent)) == ([(7, 0, Ended.DONE, (b"0",)), (7, 2, Ended.DONE, (b"2",))], False)
