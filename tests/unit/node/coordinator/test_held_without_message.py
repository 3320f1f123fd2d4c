"""A recovery holds tasks that the restored log lacks. Their messages may come later."""

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.suspects import HELD_WITHOUT_MESSAGE
from oncekeeper.raft.ledger.commands import Claim, Join, Leave, Rule, Verdict
from tests.support.coordinated import World, handler

KEY = b"k" * 16


def test_the_message_is_parked_before_the_position_passes_it_and_a_person_still_decides():
    world = World(1, {"pay": handler("pay", "rerun")})
    world.start("n1")
    ids = ids_of([KEY])
    (joined,) = world.propose((Join("n2", 1, 60_000, consumes=False),))
    hold = Rule(ids, Verdict.HELD, HELD_WITHOUT_MESSAGE, "it had started")
    world.propose((Claim(joined.session, ids), Leave(joined.session), hold))
    world.submit_keys("pay", [KEY])
    for _ in range(50):
        world.work_for_a_moment()
    assert [(task.id, task.reason) for task in world.log.find_parked(ids)] == [(KEY, "it had started")]
    assert (world.ledger.counts().held, world.starts[KEY], world.unsettled()) == (1, 0, 0)
