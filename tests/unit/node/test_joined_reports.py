"""Which reports of isolated tasks are joined."""

from oncekeeper.node.pools.joined_reports import QUICK_US, joined
from oncekeeper.worker.messages import Ended, Part, Report


def report(at, result=None, ended=Ended.DONE, busy_us=10, number=1, error=""):
    return Report(number, (Part(at, 1, ended, result and (result,), error),), at, at + 1, busy_us, 7)


def test_quick_neighbours_share_a_report_and_keep_their_results():
    nothing, values = joined([report(0), report(1), report(2, b"2"), report(3, b"3"), report(4, b"4")])
    assert nothing.parts == (Part(0, 2, Ended.DONE),)
    assert values.parts == (Part(2, 3, Ended.DONE, (b"2", b"3", b"4")),)
    assert (values.started_ms, values.ended_ms, values.busy_us) == (2, 5, 30)


def test_all_other_reports_stay_as_they_are():
    for odd in (
        report(1, ended=Ended.RAISED),
        report(1, error="a note"),
        report(1, busy_us=QUICK_US + 1),
        report(1, number=2),
        report(5),
    ):
        assert joined([report(0), odd, report(2)]) == [report(0), odd, report(2)]
