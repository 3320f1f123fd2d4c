"""A ticket is either withdrawn, or its task starts once."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.host.systems import boot_ns
from oncekeeper.node.companion.lease_tasks import LeaseTasks
from oncekeeper.node.companion.ticket_desk import TicketDesk
from oncekeeper.node.pools.events import AtWork
from oncekeeper.worker.companion_frames import TaskEnded
from oncekeeper.worker.lineage import Lineage
from oncekeeper.worker.messages import Ended, Mode, Part, Work
from oncekeeper.worker.tickets import NEVER, CodeStage, TaskTicket, TicketTable
from oncekeeper.worker.work_journal import DATA_AT, Journal, State

TICKET = TaskTicket(1, 0, DATA_AT)
NEXT = TaskTicket(2, 0, DATA_AT + 1)
PROCESS = Lineage(10, 11)
OTHER = Lineage(20, 21)


@pytest.fixture
def table(tmp_path: Path):
    table = TicketTable(Journal(tmp_path / "journal", 1, "boot").path)
    table.issue(TICKET)
    table.allow(TICKET, NEVER, NEVER)
    yield table
    table.close()


def test_a_withdrawn_ticket_stays_void_when_its_row_has_another(table: TicketTable):
    assert table.withdraw(TICKET)
    table.issue(NEXT)
    table.allow(NEXT, NEVER, NEVER)
    assert (table.enter(TICKET, PROCESS), table.enter(NEXT, OTHER)) == (False, True)
    assert (table.state(TICKET), list(table.holders())) == (State.NOT_STARTED, [(OTHER, NEVER)])


def test_a_started_task_can_neither_start_again_nor_go_back(table: TicketTable):
    assert (table.enter(TICKET, PROCESS), table.enter(TICKET, OTHER)) == (True, False)
    assert (table.withdraw(TICKET), table.holder(TICKET.row)) == (False, PROCESS)
    table.leave(TICKET)
    table.allow(TICKET, NEVER, NEVER)
    assert (table.enter(TICKET, OTHER), table.withdraw(TICKET, only_unstarted=True)) == (False, False)


def test_no_task_starts_after_the_lease(table: TicketTable):
    table.allow(TICKET, boot_ns(), NEVER)
    assert (table.enter(TICKET, PROCESS), table.withdraw(TICKET, only_unstarted=True)) == (False, True)


async def test_celerys_worker_cannot_start_a_withheld_task_and_a_started_one_goes_on(tmp_path: Path):
    handed = []
    reports = []
    desk = TicketDesk(Journal(tmp_path / "journal", 1, "boot"), 0, handed.append)
    tasks = LeaseTasks({}, "", desk, reports.extend, lambda: None, lambda: None)
    tasks.set_lease(boot_ns() + 600 * 10**9)
    tasks.submit(Work(1, Mode.RUN, "celery.add", Ids(((1, 3),)), 5, 1, 0, (b"{}",) * 3))
    started, withheld, other = (each.ticket for each in handed)
    with closing(TicketTable(desk.journal.path)) as table:
        assert table.enter(started, PROCESS)
        tasks.withhold([1, 2])
        assert (table.enter(withheld, OTHER), table.enter(other, OTHER)) == (False, True)
        assert table.is_valid(started)
    await asyncio.sleep(0)
    assert [(part.at, part.ended) for each in reports for part in each.parts] == [(1, Ended.NOT_STARTED)]


async def test_celerys_worker_tells_of_tasks_that_it_does_not_start_or_end(tmp_path: Path):
    handed = []
    desk = TicketDesk(Journal(tmp_path / "journal", 1, "boot"), 77, handed.append)
    tasks = LeaseTasks({}, "", desk, lambda _: None, lambda: None, lambda: None)
    tasks.set_lease(boot_ns() + 600 * 10**9)
    tasks.submit(Work(1, Mode.RUN, "celery.add", Ids(((1, 2),)), 5, 1, 0, (b"{}",) * 2))
    tasks.submit(Work(2, Mode.RUN, "celery.mail", Ids(((3, 1),)), 5, 1, 10_000, (b"{}",)))
    quick, unlimited, limited = (each.ticket for each in handed)

    def at(second: int):
        desk.look(second * 10**9)
        return desk.hangs.at_work(tasks.tasks)

    assert (at(1).frozen, at(6).frozen) == ((), ())
    desk.hangs.went_on()  # as for a rate limit
    assert (at(7).frozen, at(12).frozen) == ((), ())
    assert [(each.pid, each.tasks) for each in at(13).frozen] == [(77, {1, 2, 3})]
    desk.take(TaskEnded(quick.number, Part(0, 1, Ended.DONE), started_ms=1, busy_us=2 * 10**6))
    assert at(14).frozen == ()
    with closing(TicketTable(desk.journal.path)) as table:
        assert (table.enter(unlimited, PROCESS), table.enter(limited, OTHER)) == (True, True)
        assert at(20) == at(26) == AtWork(frozenset({"celery.add", "celery.mail"}))
        assert ([each.task for each in at(27).lengthy], at(30).overdue) == ([2], {})
        table.reach(limited, CodeStage.RETURNED)  # it may hang in a hook
        assert at(31).overdue == {"celery.mail": [3]}
