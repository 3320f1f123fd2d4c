"""A ticket is either withdrawn, or its task starts once."""

from pathlib import Path

import pytest

from oncekeeper.host.systems import boot_ns
from oncekeeper.worker.lineage import Lineage
from oncekeeper.worker.tickets import NEVER, TaskTicket, TicketTable
from oncekeeper.worker.work_journal import DATA_AT, Journal, State

TICKET, NEXT = TaskTicket(1, 0, DATA_AT), TaskTicket(2, 0, DATA_AT + 1)
PROCESS, OTHER = Lineage(10, 11), Lineage(20, 21)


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
