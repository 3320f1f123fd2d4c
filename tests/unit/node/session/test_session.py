"""A node's place in the cluster: its session, its partitions, and what it says about its former incarnations."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.suspects import Suspect, SuspectRun
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.pools.evidence import Evidence
from oncekeeper.node.ports import Clock
from oncekeeper.node.session.assignment import LedgerAssignment, owned_by, owners
from oncekeeper.node.session.session import Lease, SessionKeeper
from oncekeeper.node.session.testimony import testimonies, writers
from oncekeeper.node.views.task.served_queues import of_all_queues
from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.codec import decode_proposal
from oncekeeper.raft.ledger.commands import Fact, Heartbeat, Leave, Testimony
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raft.members import Member, Members
from oncekeeper.raft.proposals import Applied, Outcome
from tests.support.ledger_driver import Driver

# --- a node's own view of its session ---------------------------------------------------------------------------


def test_a_lease_counts_from_the_sending_and_stops_a_margin_early() -> None:
    lease = Lease(timeout_ms=4000, margin_ms=1000)
    assert lease.left_ms(0) == 0, "lost until the first confirmation"
    lease.confirmed(sent_ms=10_000)
    assert lease.deadline_ms == 13_000
    assert lease.left_ms(12_999) == 1
    assert lease.left_ms(13_000) == 0


def test_a_late_confirmation_of_an_earlier_heartbeat_does_not_shorten_the_lease() -> None:
    lease = Lease(4000, 1000)
    lease.confirmed(20_000)
    lease.confirmed(10_000)
    assert lease.deadline_ms == 23_000


def test_a_margin_that_is_not_below_the_timeout_is_refused_with_the_rule() -> None:
    with pytest.raises(ValueError, match="fence_margin_ms=4000 must be below session_timeout_ms=4000"):
        Lease(4000, 4000)


# --- leaving the cluster: the session is closed where anybody can be told, and nobody waits for nobody ----------


class Replica:
    """A replica whose links are told to it; what it is asked to propose it applies as long as a majority stands."""

    def __init__(self, *linked: bool, votes: bool = True) -> None:
        self.linked = list(linked)
        others = [Member(f"n{at}") for at in range(len(linked))]
        self.members = 0, Members((Member("this", votes=votes), Member("observer", votes=False), *others))
        self.asked: list[Any] = []
        self.answers = True

    def status(self) -> Any:
        links = {"observer": True} | {f"n{at}": linked for at, linked in enumerate(self.linked)}
        return SimpleNamespace(node_id="this", links=links)

    async def propose(self, payload: bytes, *, timeout_ms: int, kind: int) -> Outcome:
        proposal = decode_proposal(payload)
        self.asked += proposal.commands
        if not self.answers:
            self.linked = [False] * len(self.linked)  # the others went meanwhile
            await asyncio.Event().wait()
        return Applied(1, Effects(1, proposal, (), ()))


def keeper(replica: Replica) -> SessionKeeper:
    node = {"node_id": "this", "http": "", "takes_tasks": True, "served_queues": frozenset()}
    config = SimpleNamespace(session_timeout_ms=4000, fence_margin_ms=1000, heartbeat_ms=0, **node)
    session = SessionKeeper(
        cast(NodeConfig, config),
        Proposer(cast(Any, replica), 1, lambda: 1),
        cast(Clock, SimpleNamespace(lease_ms=lambda: 1)),
        lambda _: 1,
        heartbeat=Heartbeat,
        on_unfenced=lambda _session, _incarnation: None,
        on_lease=lambda _: None,
        on_fenced=lambda: None,
        on_closed=lambda: None,
        spawn=asyncio.ensure_future,
    )
    session.session = 7
    return session


async def test_a_session_is_closed_where_a_majority_is_linked() -> None:
    replica = Replica(True, False)
    await keeper(replica).leave()
    assert replica.asked == [Leave(7)]


def test_an_observer_leaves_through_a_majority_of_voters() -> None:
    assert Proposer(cast(Any, Replica(True, True, False, votes=False)), 1, int).reaches_majority
    assert not Proposer(cast(Any, Replica(True, False, votes=False)), 1, int).reaches_majority


@pytest.mark.parametrize(
    "linked", [(False, False), (True, False)], ids=["already alone", "left alone meanwhile"]
)
async def test_the_last_node_to_go_does_not_wait_for_anybody(linked: tuple[bool, ...]) -> None:
    replica = Replica(*linked)
    replica.answers = False
    async with asyncio.timeout(60):  # the replica never answers: only a look at the links can end this
        await keeper(replica).leave()
    assert replica.linked == [False, False]


async def test_a_node_that_stops_takes_no_partitions_again_if_its_session_lapses() -> None:
    driver = Driver()

    class Applying(Replica):
        async def propose(self, payload: bytes, *, timeout_ms: int, kind: int) -> Outcome:
            await asyncio.sleep(0)
            return Applied(1, driver.apply(*decode_proposal(payload).commands))

    session = keeper(Applying(True, True))
    session.session = 0
    beating = asyncio.create_task(session.run(1))

    async def joined(after: int) -> int:
        async with asyncio.timeout(60):
            while session.session <= after:
                await asyncio.sleep(0)
        return session.session

    first = await joined(after=0)
    assert list(driver.ledger.served_queues()) == ["this"]
    await session.stop_taking_tasks()
    assert not driver.ledger.served_queues()
    assert driver.do(Leave(first)) == Done()  # as if it had lapsed
    assert await joined(after=first) in driver.ledger.sessions
    assert not driver.ledger.served_queues()
    beating.cancel()


async def test_a_gap_in_the_lease_is_noticed_also_if_the_renewal_comes_before_the_timer() -> None:
    session = keeper(Replica())
    calls = []
    session._on_fenced, session._on_unfenced = lambda: calls.append("ended"), lambda *_: calls.append("began")
    for now_ms in (1, 2_000, 60_000):
        session._clock.lease_ms = lambda now_ms=now_ms: now_ms
        session._confirmed(now_ms)
    assert calls == ["began", "ended", "began"]


# --- who reads which partition ----------------------------------------------------------------------------------


@pytest.mark.parametrize("count", range(1, 14))
def test_every_partition_has_one_owner_and_the_nodes_have_equal_shares(count: int) -> None:
    nodes = [f"n{number}" for number in range(count)]
    chosen = owners(12, nodes)
    assert sorted(chosen) == list(range(12))
    loads = [len(owned_by(node, 12, nodes)) for node in nodes]
    assert sum(loads) == 12
    assert max(loads) - min(loads) <= 1


def test_ledgers_of_version_1_only_bound_the_largest_share() -> None:
    nodes = [f"n{number}" for number in range(1, 9)]
    assert set(owners(12, nodes, even=False).values()) == {*nodes} - {"n5"}
    assert owners(12, nodes[:3], even=False) == owners(12, nodes[:3])


def test_the_answer_does_not_depend_on_the_order_of_the_nodes() -> None:
    assert owners(12, ["n1", "n2", "n3"]) == owners(12, ["n3", "n1", "n2"])


def test_a_node_that_leaves_and_returns_gets_its_partitions_back() -> None:
    whole = owners(12, ["n1", "n2", "n3"])
    without = owners(12, ["n1", "n3"])
    assert set(without.values()) == {"n1", "n3"}
    assert owners(12, ["n1", "n2", "n3"]) == whole


def test_without_nodes_nothing_is_owned() -> None:
    assert owners(12, []) == {}


# --- what a restarted node says about the claims of its former incarnations
# --------------------------------------------


def suspect(ids: Ids, fence: int, incarnation: int = 7) -> SuspectRun:
    return SuspectRun(ids, Suspect(fence, 1, "n1", incarnation, 1, "replaced", 0))


def test_what_a_complete_journal_does_not_name_was_never_started() -> None:
    evidence = Evidence(True, (Testimony(50, Ids(((10, 2),)), Fact.FINISHED),))
    assert testimonies([suspect(Ids(((10, 5),)), 50)], {7: evidence}, 6) == [
        (
            Testimony(50, Ids(((10, 2),)), Fact.FINISHED),
            Testimony(50, Ids(((12, 3),)), Fact.NEVER_STARTED),
        )
    ]


def test_what_an_incomplete_journal_does_not_name_may_have_started() -> None:
    evidence = Evidence(False, (), "the machine was restarted")
    assert testimonies([suspect(Ids((), (b"k" * 16,)), 50)], {7: evidence}, 6) == [
        (Testimony(50, Ids((), (b"k" * 16,)), Fact.UNKNOWN),)
    ]


def test_marks_under_another_fence_say_nothing_of_this_claim() -> None:
    evidence = Evidence(True, (Testimony(49, Ids(((10, 1),)), Fact.FINISHED),))
    assert testimonies([suspect(Ids(((10, 1),)), 50)], {7: evidence}, 6) == [
        (Testimony(50, Ids(((10, 1),)), Fact.NEVER_STARTED),)
    ]


def test_without_any_journal_everything_may_have_started() -> None:
    assert testimonies([suspect(Ids(((1, 3),)), 5)], {}, 5) == [(Testimony(5, Ids(((1, 3),)), Fact.STARTED),)]


def test_only_the_incarnation_that_joined_under_a_number_tells_of_its_claims() -> None:
    runs = [suspect(Ids(((at, 1),)), 5, incarnation) for at, incarnation in enumerate((3, 10, 12, 13), 1)]
    # Incarnation 10 joined anew as 12. Incarnation 13 has left no journals: the directory is an older copy.
    assert writers(runs, {10: (10, 12), 15: (15,)}) == {10: 10, 12: 10}


def test_the_only_node_of_a_queue_may_own_a_partition_among_too_many_nodes() -> None:
    nodes = dict.fromkeys("abc", frozenset({"default"}))
    assert of_all_queues(2, nodes) == ["a", "b", "c"]
    assert of_all_queues(2, nodes | {"z": frozenset({"mail"})}) == ["a", "z"]


def assigned(name, partitions, **queues):
    """Returns the partitions and the notes of one of the nodes that serve these queues."""
    nodes = {node: frozenset(some.split()) for node, some in queues.items()}
    config = SimpleNamespace(node_id=name, takes_tasks=True, served_queues=nodes[name])
    log = SimpleNamespace(costs=None, partitions=partitions, ask=lambda _work, answer, _failed: answer({}))
    ledger = SimpleNamespace(version=NEWEST, served_queues=lambda: nodes)
    notes = {"queues": "an earlier note"}
    told = []
    session = SimpleNamespace(session=1, fenced=False, is_aside=False)
    LedgerAssignment(config, log, ledger, session, notes, told.append).assign()
    return len(told[0].positions), [*notes.values()]


@pytest.mark.parametrize("wide", ["", "sms push"])
def test_among_too_many_sets_of_queues_the_owners_serve_all_queues_if_they_can(wide) -> None:
    queues = {"a": "mail", "b": "sms", "z": wide}
    assert [assigned(name, 2, **queues) for name in queues] == [(1, []), (0, []), (1, [])]


def test_a_node_says_so_if_its_queue_waits_for_lack_of_a_partition() -> None:
    count, (note,) = assigned("c", 2, a="mail", b="sms", c="video")
    assert (count, "tasks of video wait" in note, "only 2 partitions" in note) == (0, True, True)
