"""A cluster that was put back from a copy: what its ledger and its log do not know may have happened."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace as changed

from oncekeeper.cli.clusters import restored as say_restored
from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.dedup.ids import Ids, TaskId, keyed_id
from oncekeeper.dedup.suspects import is_parked
from oncekeeper.log.delay_port import RUN, Deferral, when_resumed
from oncekeeper.log.embedded.file import log_path
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.generation import Generation
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import LogMissing, ParkedTask
from oncekeeper.log.reach import Front, Reach, stream_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.cluster.config import ConfigError, load_config
from oncekeeper.node.cluster.incarnation import Incarnations
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.history.model import Finished, HistoryAway
from oncekeeper.node.leader.schedule_firer import ScheduleFirer
from oncekeeper.node.recovery import recovery as recovering
from oncekeeper.node.recovery import task_recovery
from oncekeeper.node.recovery.recovery import IDS_A_SECOND, LEAPS, Recovery
from oncekeeper.node.recovery.recovery_claims import in_batches
from oncekeeper.node.session.generation import progress_of
from oncekeeper.node.system import real_parts
from oncekeeper.raft.ledger.answers import Allocated, Joined
from oncekeeper.raft.ledger.codec import encode_proposal
from oncekeeper.raft.ledger.commands import (
    Advance,
    AllocateIds,
    Cancel,
    Close,
    Command,
    Join,
    Proposal,
    PutAccess,
    PutSchedule,
    RaiseVersion,
    Result,
    Revive,
    Settle,
    Settlement,
    StartIds,
    Timetable,
)
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raft.proposals import PAYLOAD_BYTES_MAX
from tests.support.ledger_driver import Driver

COPIED_MS = 1_700_000_000_000
RESTORED_MS = 1_700_000_900_000
KEY = keyed_id("q", "order-7")


def batch(ids: Ids, submitted_ms: int, due_ms: int = 0) -> TaskBatch:
    bodies = (b"{}",) * len(ids)
    return TaskBatch(queue="q", handler="h", ids=ids, bodies=bodies, submitted_ms=submitted_ms, due_ms=due_ms)


def set_lease(monkeypatch: pytest.MonkeyPatch, lease_ms: int) -> None:
    for module in (recovering, task_recovery):
        monkeypatch.setattr(module, "LEASE_MS", lease_ms)


class Restored:
    """1 is executed; 2 to 7 and a key wait in the copy, 6 as a delayed task and 7 for its paused queue; 8 is due
    later; 9 came afterwards."""

    def __init__(self, folder: Path, version: int) -> None:
        self.driver = Driver()
        session = self.driver.join("n1")
        if version == 2:
            self.driver.do(RaiseVersion(2, (session,)))
        self.driver.do(AllocateIds(9))
        one = Ids(((1, 1),))
        self.driver.settle(session, self.driver.claim(session, one), one, Result.DONE)
        self.log = MemoryLog(2)
        for number, due_ms in ((6, RESTORED_MS - 1000), (7, when_resumed("q")), (8, RESTORED_MS + 1000)):
            (at,) = self.log.append([batch(Ids(((number, 1),)), COPIED_MS, due_ms)])
            deferred = Deferral(
                at.partition, at.base, due_ms, RUN, batch(Ids(((number, 1),)), COPIED_MS, due_ms)
            )
            self.log.delays.defer([deferred])
            self.log.commit({at.partition: at.base + 1})
        self.log.append([batch(Ids(((1, 5),)), COPIED_MS), batch(Ids((), (KEY,)), COPIED_MS)])
        self.log.append([batch(Ids(((9, 1),)), RESTORED_MS + 1)])
        RestoreNote(folder).write(RESTORED_MS)
        config = SimpleNamespace(node_id="n1", http="127.0.0.1:1", peers={"n1": None}, coordinate_only=False)

        async def run(work: Callable[[MemoryLog], Any]) -> Any:
            return work(self.log)

        async def propose(commands: tuple[Command, ...]) -> Effects:
            return self.driver.apply(*commands, wall_ms=RESTORED_MS + 5000)

        async def answers(commands: tuple[Command, ...]) -> Any:
            return self.driver.apply(*commands).answers

        unused = cast(Any, None)
        firer = ScheduleFirer(
            self.driver.ledger, "n1", 60_000, unused, unused, unused, answers, unused, unused, {}
        )
        log = SimpleNamespace(run=run)
        proposer = SimpleNamespace(propose=propose)
        self.recovery = Recovery(
            RestoreNote(folder),
            cast(Any, config),
            self.driver.ledger,
            cast(Any, log),
            cast(Any, proposer),
            100,
            firer.fire_for_recovery,
        )

    def recover(self) -> None:
        asyncio.run(self.recovery.run(RESTORED_MS + 5000))


@pytest.mark.parametrize("version", [1, 2])
def test_what_waits_in_the_copy_is_in_doubt_and_ids_begin_anew(tmp_path: Path, version: int) -> None:
    restored = Restored(tmp_path, version)
    restored.recover()
    states = {number: restored.driver.ledger.describe(number).state for number in range(1, 10)}
    assert states == {
        1: "executed",
        **dict.fromkeys((2, 3, 4, 5, 6, 7), "suspect"),
        **dict.fromkeys((8, 9), "new"),
    }
    assert restored.driver.ledger.describe(KEY).state == "suspect"
    assert RestoreNote(tmp_path).at_ms() == 0
    allocated = restored.driver.do(AllocateIds(1))
    assert isinstance(allocated, Allocated)
    # A second restore of the same copy gives out other ids.
    by_minute = RESTORED_MS // 60_000 % LEAPS * 32 << 20
    first = (RESTORED_MS + 5000) // 1000 * IDS_A_SECOND if version == 2 else (1 << 32) + by_minute
    assert first <= allocated.start < first + 100


@pytest.mark.parametrize(("catch_up", "count"), [("all", 3), ("latest", 1), ("none", 0)])
def test_what_a_schedule_catches_up_on_is_in_doubt_and_in_the_log(
    tmp_path: Path, catch_up: str, count: int
) -> None:
    restored = Restored(tmp_path, 2)
    timetable = Timetable(
        when="*/5 * * * *", zone="UTC", queue="q", handler="tick", body=b"{}", catch_up=catch_up
    )
    restored.driver.do(PutSchedule("tick", timetable, "hand", "me", COPIED_MS))
    restored.recover()
    times = [at for at in range(COPIED_MS, RESTORED_MS, 1000) if at % 300_000 == 0]
    ledger = restored.driver.ledger
    known = [ledger.describe(firing_id("tick", at, 0)) for at in times]
    assert [each.state for each in known] == ["new"] * (3 - count) + ["suspect"] * count
    assert not any(each.held_by for each in known)
    assert (ledger.schedules["tick"].last_ms, ledger.firings) == (times[-1], {})


def test_the_log_counts_only_tasks_that_have_become_suspects(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    restored = Restored(tmp_path, 2)
    restored.recover()
    assert restored.driver.ledger.counts().suspect == 7
    assert " 7 tasks are in doubt" in caplog.text
    assert "copy" not in caplog.text, "the ledger may be that of a survivor"


def test_the_log_names_those_who_may_have_got_back_what_was_taken_away(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    restored = Restored(tmp_path, 2)
    for version in (3, 4):
        restored.driver.do(RaiseVersion(version, tuple(restored.driver.ledger.sessions)))
    restored.driver.do(PutAccess("eve", "view", b"d" * 32, 0, "ann"))
    restored.recover()
    assert "the keys of eve are valid, as the recovered ledger has them" in caplog.text


class Crash(Exception):
    pass


class NewerLog(Restored):
    """The log is in a database or on a broker, was not lost, and knows what happened after the copy was made."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, 2)
        driver = self.driver
        log = MemoryLog(1)
        self.log = log
        named = ("claimed", "lost", "retry", "late retry", "dead", "parked")
        self.keys = {name: keyed_id("q", name) for name in named}
        # The copy: two tasks run on another node, two wait for a retry in an hour, two are dead letters.
        joined = driver.do(Join("n2", 1, 4000, speaks=2))
        assert isinstance(joined, Joined)
        session = joined.session
        driver.claim(session, self.ids("claimed", "lost"))
        for name in ("retry", "late retry"):
            fence = driver.claim(session, self.ids(name))
            driver.do(Settle(session, (Settlement(fence, self.ids(name), Result.RETRY, 3_600_000),)))
        for name in ("dead", "parked"):
            driver.settle(session, driver.claim(session, self.ids(name)), self.ids(name), Result.DEAD)
        # The log: it does not have "lost". The tasks 200 to 205 are of the lost time.
        log.append([batch(self.ids("claimed", "retry", "dead", "parked"), COPIED_MS)])
        log.append([batch(Ids(((200, 4),)), COPIED_MS)])
        log.delays.defer([Deferral(0, 7, RESTORED_MS + 1000, RUN, batch(Ids(((203, 1),)), COPIED_MS))])
        log.park([ParkedTask("dead", task, b"{}", "", 1) for task in (201, self.keys["parked"])])
        log.park([ParkedTask("suspect", 202, b"{}", "", 1)])
        log.commit({0: 8})
        log.append([batch(Ids(((204, 2),)), COPIED_MS), batch(self.ids("late retry"), COPIED_MS)])

    def ids(self, *names: str) -> Ids:
        return Ids((), tuple(self.keys[name] for name in names))

    def found(self) -> dict[int | str, str]:
        """What the ledger says of each task; "held" if it waits for a person."""
        names: dict[TaskId, int | str] = {number: number for number in range(200, 206)}
        names |= {key: name for name, key in self.keys.items()}
        found = {name: self.driver.ledger.describe(task) for task, name in names.items()}
        return {name: "held" if each.held_by else each.state for name, each in found.items()}


LEARNT = {
    200: "executed",
    201: "dead",
    202: "held",
    203: "new",
    204: "suspect",
    205: "suspect",
    "claimed": "executed",
    "lost": "held",
    "retry": "executed",
    "late retry": "suspect",
    "dead": "executed",  # a person retried it in the lost time
    "parked": "dead",
}


def test_the_ledger_learns_from_a_log_that_was_not_lost(tmp_path: Path) -> None:
    restored = NewerLog(tmp_path)
    restored.recover()
    assert restored.found() == LEARNT


@pytest.mark.parametrize("due_ms", [0, RESTORED_MS - 1000, RESTORED_MS + 60_000, when_resumed("q")])
def test_a_dead_letter_that_waits_in_the_log_again_waits_for_a_person(tmp_path: Path, due_ms: int) -> None:
    """It was retried in the lost time. ``due_ms``: the time of its new copy's row; 0: it has none. The other
    dead letter is still parked, and its key was submitted again."""
    restored = NewerLog(tmp_path)
    log = restored.log
    retried = batch(restored.ids("dead"), COPIED_MS)
    (at,) = log.append([retried])
    if due_ms:
        log.delays.defer([Deferral(0, at.base, due_ms, RUN, retried)])
        log.commit({0: at.base + 1})
    log.append([batch(restored.ids("parked"), COPIED_MS)])
    restored.recover()
    found = restored.found()
    assert (found["dead"], found["parked"]) == ("held", "dead")
    held_by = restored.driver.ledger.describe(restored.keys["dead"]).held_by
    assert not is_parked(held_by), "a node must park it when it reads it, or its message would be lost"


def with_dead_letter(folder: Path, stored_ms: list[int]) -> Restored:
    """KEY is dead in the ledger, and is not parked. The log has one place of it for each of these times."""
    restored = Restored(folder, 2)
    driver = restored.driver
    for version in range(3, NEWEST + 1):
        driver.do(RaiseVersion(version, tuple(driver.ledger.sessions)))
    (session,) = driver.ledger.sessions
    ids = Ids((), (KEY,))
    driver.settle(session, driver.claim(session, ids), ids, Result.DEAD)
    restored.log = MemoryLog(1, lambda: now_ms)
    for now_ms in stored_ms:  # noqa: B007 (the log's clock reads it)
        restored.log.append([batch(ids, COPIED_MS)])
    return restored


@pytest.mark.parametrize(
    ("stored_ms", "state"),
    [([COPIED_MS + 5], "cancelled"), ([COPIED_MS + 5] * 2, "executed"), ([RESTORED_MS], "executed")],
    ids=["closed", "retried", "retried after its first place was deleted"],
)
def test_a_dead_task_whose_letter_is_gone_is_executed_only_if_it_was_appended_again(
    tmp_path: Path, stored_ms: list[int], state: str
) -> None:
    restored = with_dead_letter(tmp_path, stored_ms)
    restored.log.commit({0: len(stored_ms)})
    restored.recover()
    known = restored.driver.ledger.describe(KEY)
    assert (known.state, known.is_closed) == (state, state == "cancelled")


@pytest.mark.parametrize("passed", [0, 1, 2])
@pytest.mark.parametrize("is_parked", [False, True])
@pytest.mark.parametrize("is_closed", [False, True])
def test_what_the_ledger_has_as_closed_or_cancelled_stays_so(
    tmp_path: Path, passed: int, is_parked: bool, is_closed: bool
) -> None:
    restored = with_dead_letter(tmp_path, [COPIED_MS] * 2)
    ids = Ids((), (KEY,))
    restored.driver.apply(*([Close(ids, "ann")] if is_closed else [Revive(ids, "ann"), Cancel(ids, "ann")]))
    restored.log.commit({0: passed})
    if is_parked:
        restored.log.park([ParkedTask("dead", KEY, b"{}", "", 1)])
    before = restored.driver.ledger.describe(KEY)
    restored.recover()
    assert (before.state, restored.driver.ledger.describe(KEY)) == ("cancelled", before)


class LogWithLives(MemoryLog):
    life = "first"


def states_after_recovery(folder: Path, record: Generation, *, is_exact: bool = False) -> str:
    """1 to 4 wait in the store for their queue, and 5 to 8 in the log. The key was passed, and waits once more
    since the outage. Returns the first letters of their states after a recovery."""
    restored = Restored(folder, 2)
    log = restored.log = LogWithLives(1)
    paused = batch(Ids(((101, 4),)), COPIED_MS)
    key = Ids((), (KEY,))
    for each in (batch(key, COPIED_MS), paused, batch(Ids(((105, 4),)), COPIED_MS), batch(key, RESTORED_MS)):
        log.append_to([(0, each)])
    log.delays.defer([Deferral(0, 1, when_resumed("q"), RUN, paused)])
    log.commit({0: 5})
    log.put_generation(record)
    RestoreNote(folder).write(COPIED_MS + 1000, is_exact=is_exact)
    restored.recovery = replace(restored.recovery, is_log_shared=True)
    with pytest.MonkeyPatch.context() as patch:
        set_lease(patch, 0)
        restored.recover()
    return "".join(restored.driver.ledger.describe(task).state[0] for task in (KEY, *range(101, 109)))


def with_front(
    end: int, life: str = "first", since: tuple[int, int] = (0, 0), handler: str = "h"
) -> Generation:
    reach = Reach({stream_of("q", handler): Front(COPIED_MS + 1000, {0: end})}, since)
    return Generation(horizon_ms=COPIED_MS + 1000, life=life, reach=reach)


@pytest.mark.parametrize(
    ("record", "states"),
    [
        (with_front(3), "s" + "ssnn" + "nnnn"),
        (with_front(6), "s" + "ssss" + "snnn"),
        (with_front(9, handler="other"), "n" * 9),
        (with_front(3, life="before a restart"), "s" * 9),
        (with_front(3, since=(0, 1)), "s" * 9),
        (with_front(3, since=(10, 0)), "s" * 9),
    ],
)
def test_tasks_beyond_their_front_are_not_in_doubt_if_the_reach_is_whole(
    tmp_path: Path, record: Generation, states: str
) -> None:
    assert states_after_recovery(tmp_path, record) == states


@pytest.mark.parametrize(("life", "before_ms"), [("first", 0), ("before a restart", RESTORED_MS + 5000)])
def test_runs_of_workflows_are_in_doubt_only_if_the_log_may_be_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, life: str, before_ms: int
) -> None:
    set_lease(monkeypatch, 0)
    restored = Restored(tmp_path, 2)
    for version in range(3, NEWEST + 1):
        restored.driver.do(RaiseVersion(version, tuple(restored.driver.ledger.sessions)))
    restored.log = LogWithLives(1)
    restored.log.put_generation(with_front(0, life))
    restored.recovery = replace(restored.recovery, is_log_shared=True)
    restored.recover()
    assert restored.driver.ledger.run_doubt.before_ms == before_ms


def test_a_person_who_names_the_time_overrules_the_reach(tmp_path: Path) -> None:
    assert states_after_recovery(tmp_path, with_front(3), is_exact=True) == "s" * 9


@pytest.mark.parametrize(
    ("lag_ms", "is_recovering", "life", "states"),
    [
        (0, False, "first", "swss"),
        (1, False, "first", "ssss"),
        (0, True, "first", "ssss"),
        (0, False, "before a restart", "ssss"),
    ],
)
def test_a_retry_that_was_not_due_before_the_loss_is_not_in_doubt_for_a_survivor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lag_ms: int, is_recovering: bool, life: str, states: str
) -> None:
    """The front has passed four tasks. 101 was due just in time, and 102 was not. 103 has failed just now.
    The ledger knows no attempt of 104."""
    set_lease(monkeypatch, 10)
    restored = Restored(tmp_path, 2)
    driver = restored.driver
    log = LogWithLives(1)
    restored.log = log
    (session,) = driver.ledger.sessions
    driver.do(AllocateIds(100))
    for task, delay_ms, then_ms in ((101, 19, 0), (102, 20, 10), (103, 1000, 0)):
        ids = Ids(((task, 1),))
        driver.do(Settle(session, (Settlement(driver.claim(session, ids), ids, Result.RETRY, delay_ms),)))
        driver.do(Advance("n1", then_ms))
    assert driver.ledger.now_ms == 10
    log.append([batch(Ids(((101, 4),)), COPIED_MS)])
    progress = progress_of(driver.ledger)._replace(now_ms=10 + lag_ms)
    log.put_generation(changed(with_front(4, life), progress=progress, is_recovering=is_recovering))
    RestoreNote(tmp_path).write(RESTORED_MS)
    restored.recovery = replace(restored.recovery, is_log_shared=True)
    restored.recover()
    assert "".join(driver.ledger.describe(task).state[0] for task in range(101, 105)) == states


def states_with_history(folder: Path, finished: AsyncMock, *, is_log_shared: bool = True) -> str:
    restored = Restored(folder, 2)
    RestoreNote(folder).write(RESTORED_MS, is_exact=True)
    restored.recovery = replace(restored.recovery, is_log_shared=is_log_shared, finished=finished)
    restored.recover()
    return "".join(restored.driver.ledger.describe(task).state[0] for task in (KEY, *range(2, 10)))


FINISHED: list[Finished] = [
    (Ids(((1, 3),)), COPIED_MS + 5),
    (Ids(((6, 1), (8, 1))), COPIED_MS + 5),
    (Ids((), (KEY,)), COPIED_MS - 1),  # an earlier task with the same key
]


def test_suspects_that_have_finished_after_their_submit_are_closed_by_the_history(tmp_path: Path) -> None:
    assert states_with_history(tmp_path, AsyncMock(return_value=FINISHED)) == "s" + "eessesnn"


def test_a_history_that_is_away_or_knows_more_than_the_log_closes_no_suspect(tmp_path: Path) -> None:
    assert states_with_history(tmp_path, AsyncMock(side_effect=HistoryAway("refused"))) == "s" * 7 + "nn"
    assert (
        states_with_history(tmp_path, AsyncMock(return_value=FINISHED), is_log_shared=False) == "s" * 7 + "nn"
    )


@pytest.mark.parametrize("is_retry_open", [False, True])
def test_a_crash_at_any_step_of_the_recovery_frees_no_task(tmp_path: Path, is_retry_open: bool) -> None:
    learnt = LEARNT | {"dead": "held"} if is_retry_open else LEARNT
    steps = 0
    while True:
        restored = NewerLog(tmp_path)
        if is_retry_open:
            restored.log.append([batch(restored.ids("dead"), COPIED_MS)])
        left = [steps]

        async def propose(commands: tuple[Command, ...]) -> Effects:
            left[0] -= 1  # noqa: B023
            if left[0] == -1:  # noqa: B023
                raise Crash
            return restored.driver.apply(*commands)  # noqa: B023

        restored.recovery.proposer.propose = propose  # type: ignore[method-assign, assignment]
        try:
            restored.recover()
        except Crash:
            restored.recovery = replace(restored.recovery, incarnation=101)
            restored.recover()
        # After a crash, more tasks may wait for a person.
        found = restored.found()
        assert {name: state for name, state in found.items() if state not in (learnt[name], "held")} == {}
        if left[0] >= 0:
            break
        steps += 1
    assert steps > 15


def test_recovering_again_after_a_crash_changes_nothing_more(tmp_path: Path) -> None:
    restored = Restored(tmp_path, 2)
    restored.recover()
    before = restored.driver.ledger.suspects(None, 100)
    RestoreNote(tmp_path).write(RESTORED_MS)
    restored.recover()
    assert restored.driver.ledger.suspects(None, 100) == before


def test_a_node_does_not_repeat_a_recovery_that_another_ended_before_it_got_the_lock(tmp_path: Path) -> None:
    class EndedByAnother(RestoreNote):
        def lock(self) -> AbstractContextManager[None]:
            self.remove()
            return super().lock()

    restored = Restored(tmp_path, 2)
    restored.recovery = replace(restored.recovery, note=EndedByAnother(tmp_path))
    restored.recover()
    assert restored.driver.ledger.counts().suspect == 0


@pytest.mark.thinned(2)
@pytest.mark.parametrize("keyed", [False, True])
def test_so_many_tasks_that_no_single_claim_can_name_them_are_in_doubt(tmp_path: Path, keyed: bool) -> None:
    restored = Restored(tmp_path, 2)
    sizes: list[int] = []

    async def propose(commands: tuple[Command, ...]) -> Effects:
        sizes.append(len(encode_proposal(Proposal(1, 1, commands))))
        with patch.object(restored.driver.ledger, "check_invariants"):  # once at the end is enough
            return restored.driver.apply(*commands)

    restored.recovery.proposer.propose = propose  # type: ignore[method-assign, assignment]
    restored.driver.do(StartIds(1 << 40))
    # Full batches. These are more keys than fit into an entry, or more ids than a command may name.
    rows = 60 if keyed else 600
    found = [
        Ids((), tuple((row << 20 | at).to_bytes(16, "big") for at in range(2048)))
        if keyed
        else Ids(((100 + row * 2048, 2048),))
        for row in range(rows)
    ]
    claims = restored.recovery._task_recovery().claims
    asyncio.run(claims.doubt(found))
    most = next(in_batches(found))
    asyncio.run(claims.hold(most, "restore", "a reason", Revive(most)))
    restored.driver.ledger.check_invariants()
    assert max(sizes) < PAYLOAD_BYTES_MAX
    assert restored.driver.ledger.counts().suspect == rows * 2048


def set_up_by_hand(home: Path) -> None:
    """A cluster of one node, as docs/operate/cluster.md#several-machines describes the files."""
    home.mkdir(mode=0o700)
    address = {"raft": "127.0.0.1:7001", "http": "127.0.0.1:8001", "wake": 9001}
    shared = {"format": 1, "cluster_id": "0" * 31 + "1", "app": "shop:app", "app_dir": str(home)}
    shared |= {"log": "embedded", "nodes": {"n1": address}}
    (home / "cluster.json").write_text(json.dumps(shared))
    (home / "secret").write_text("5" * 64)
    (home / "secret").chmod(0o600)
    (home / "node.toml").write_text('node_id = "n1"\ncluster_dir = "."\n')
    (home / "raft" / "journal").mkdir(parents=True)
    (home / "raft" / "journal" / "0000000000000001.segment").write_bytes(b"the only ledger there is")
    open_log(home, create=True).close()
    Incarnations(home).next()


@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize("loss", [Path.unlink, lambda file: file.write_bytes(b"")], ids=["gone", "no tables"])
def test_a_node_that_has_run_makes_no_new_embedded_log_until_a_person_accepts_the_loss(
    tmp_path: Path, loss: Callable[[Path], None], is_copy: bool
) -> None:
    set_up_by_hand(home := tmp_path / "a")
    if is_copy:
        home = shutil.copytree(home, tmp_path / "b")
    loss(log_path(home))
    config = load_config(home / "node.toml")
    with pytest.raises(ConfigError, match=r"tasks.db-wal.*oncekeeper cluster recover"):
        real_parts(config, b"s" * 32, None)
    with pytest.raises(LogMissing):  # so no program submits tasks that would be lost when the files come back
        open_log(home)
    say_restored(nothing_ran=False, dir=str(home), json=True)
    parts = real_parts(config, b"s" * 32, None)
    parts.records.close()
    parts.log.close()


def test_a_copied_cluster_of_one_node_keeps_its_ledger(tmp_path: Path) -> None:
    set_up_by_hand(tmp_path / "a")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    parts = real_parts(load_config(tmp_path / "b" / "node.toml"), b"s" * 32, None)
    parts.records.close()
    parts.log.close()
    journal = tmp_path / "b" / "raft" / "journal"
    assert [path.name for path in journal.iterdir()] == ["0000000000000001.segment"]
    assert RestoreNote(tmp_path / "b").at_ms() > 0


def test_work_journals_of_before_a_restore_are_no_evidence(tmp_path: Path) -> None:
    set_up_by_hand(tmp_path / "a")
    (tmp_path / "a" / "work" / "5").mkdir(parents=True)
    say_restored(nothing_ran=False, dir=str(tmp_path / "a"), json=True)
    assert list((tmp_path / "a" / "work").iterdir()) == []


def test_a_node_that_cannot_see_whether_all_were_copied_asks_a_person(tmp_path: Path) -> None:
    """If it gave up its ledger, and the nodes on the other machines did the same, none could lead again."""
    set_up_by_hand(tmp_path / "a")
    file = tmp_path / "a" / "cluster.json"
    cluster = json.loads(file.read_text())
    for number in (2, 3):
        address = {"raft": f"127.0.0.{number}:7001", "http": f"127.0.0.{number}:8001", "wake": 9001}
        cluster["nodes"][f"n{number}"] = address
    file.write_text(json.dumps(cluster))
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    config = load_config(tmp_path / "b" / "node.toml")
    with pytest.raises(ConfigError, match=r"is a copy.*oncekeeper cluster restored"):
        real_parts(config, b"s" * 32, None)
    assert list((tmp_path / "b" / "raft" / "journal").iterdir()), "nothing was given up"
    say_restored(nothing_ran=True, dir=str(tmp_path / "b"), json=True)
    parts = real_parts(config, b"s" * 32, None)
    parts.records.close()
    parts.log.close()
