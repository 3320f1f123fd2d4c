"""Which grace a claim gets, and what becomes of claims from before a gap in the node's lease."""

import pytest
from msgspec.structs import replace

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.views.attention.absent_holders import absent_holders
from oncekeeper.node.views.attention.needs import Status, needs
from oncekeeper.raft.ledger.commands import Advance
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, Part, Report
from tests.support.coordinated import World, handler


def claiming(version=NEWEST, began_alone=False, **options):
    """Returns a node that has asked for the claim of one task."""
    world = World(1, {"pay": replace(handler("pay", "hold"), **options)})
    node = world.start("n1")
    while world.ledger.version < version:
        world.raise_version()
    state = node.coordinator._state
    state.settings = replace(state.settings, grace_ms=45_000, grace_ms_max=3_600_000, began_alone=began_alone)
    world.submit("pay", 1)
    world.read()
    return node


@pytest.mark.parametrize(
    ("options", "grace_s"),
    [
        ({"ttr_ms": 30_000}, 45),
        ({"ttr_ms": 900_000}, 900),
        ({"ttr_ms": 0}, 3600),
        ({"ttr_ms": 9_000_000}, 3600),
        ({"ttr_ms": 900_000, "concurrency": 2}, 45),
        ({"ttr_ms": 900_000, "starts": 2, "window_ms": 1000}, 900),
        ({"ttr_ms": 900_000, "on_doubt": "check"}, 45),
        ({"on_doubt": "rerun", "began_alone": True}, 3600),
        ({"version": 6}, 0),
    ],
    ids=str,
)
def test_the_ledger_and_the_worker_get_the_same_grace(options, grace_s):
    node = claiming(**options)
    node.answer_all()
    ((work, _),) = node.works
    assert (work.grace_ms, node.world.ledger.claims(work.ids)[0][1].grace_ms) == (1000 * grace_s,) * 2


def have_a_gap(node):
    node.feed(m.SessionLost())
    node.feed(m.SessionBegan(node.session))


def test_a_grant_from_before_a_gap_in_the_lease_starts_nothing():
    node = claiming()
    asked = node.asked.pop()
    answers = node.world.propose(asked.commands)
    have_a_gap(node)
    node.feed(m.Answers(asked.ticket, answers))
    assert not node.works
    node.answer_all()
    assert [work.attempt for work, _ in node.works] == [1]


def test_a_task_that_comes_back_unstarted_after_a_gap_is_claimed_anew():
    node = claiming()
    node.answer_all()
    old, _ = node.works.pop()
    have_a_gap(node)
    node.feed(m.Reported((Report(old.number, (Part(0, 1, Ended.NOT_STARTED),), 0, 0, 0, 0),)))
    node.answer_all()
    assert [work.fence > old.fence for work, _ in node.works] == [True]


def test_a_person_hears_of_an_absent_node_after_a_minute():
    node = claiming(ttr_ms=900_000)
    node.answer_all()
    shown = []
    for _ in range(2):
        node.world.propose((Advance("n2", 1000),) * 40)
        status = Status({}, 0, True, (), (), absent=tuple(absent_holders(node.world.ledger)))
        shown.append([need.detail for need in needs(status, (), (), ())])
    advice = "If you know that its processes are dead: oncekeeper node lost n1"
    assert shown == [
        [],
        [f"It has 1 task, which will be in doubt within 15 minutes unless it comes back. {advice}"],
    ]
