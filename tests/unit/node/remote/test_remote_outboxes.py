"""A node looks at the outbox of each application, whichever worker is the newest."""

import asyncio
from unittest.mock import MagicMock

import pytest

from oncekeeper.node.links import packed
from oncekeeper.node.operations.outbox_passing import has_outbox_passed
from oncekeeper.node.pools.outbox_questions import OutboxQuestions
from oncekeeper.node.remote.catalog import encode_code
from oncekeeper.node.remote.routes import WorkerRoute
from oncekeeper.node.remote.runners import Runners
from oncekeeper.raft.ledger.records import WorkerCode
from oncekeeper.sql.outbox_look import OutboxLook, OutboxRows
from oncekeeper.worker.remote_messages import ToldOutbox
from tests.support.http_node import handler

CALLBACKS = ("propose", "recovered_until", "is_ready", "feed", "on_line", "on_handlers")
EMPTY = OutboxLook(numbers=(None,))
FULL = OutboxLook(numbers=((4, 5),))


class Cluster:
    """A node, and remote workers that answer with ``outboxes``. ``own`` names the node's own application."""

    def __init__(self, outboxes, own="", has_links=True):
        self.outboxes = outboxes
        self.asked = []
        self.ledger = MagicMock(codes={}, leases={})
        self.ledger.all_leases = self.ledger.leases.values
        parts = MagicMock(connect_peer=MagicMock() if has_links else None)
        parts.config.configure_mock(worker_lease_ms=15_000, app=own, coordinate_only=not own)
        pools = MagicMock(handlers={f"{own}.work": self._handler(own)} if own else {}, is_foreign=False)
        soon = asyncio.get_running_loop().call_soon
        pools.outbox = OutboxQuestions(
            lambda: own, lambda _: soon(pools.outbox.answered, own, outboxes[own]), lambda: False
        )
        callbacks = dict.fromkeys(CALLBACKS, MagicMock())
        self.node = Runners(
            parts, self.ledger, pools, MagicMock(), spawn=lambda job: job.close(), **callbacks
        )
        self.node.remote.routes.send = lambda lease, ask: soon(self._answer, lease, ask.number)
        self.node.begin()

    def _handler(self, app):
        return handler(f"{app}.work", app=app, has_outbox=self.outboxes[app] is not None)

    def _answer(self, lease, number):
        self.asked.append(app := self.ledger.leases[lease].app)
        self.node.remote._heard(lease, packed(ToldOutbox(number, self.outboxes[app])))

    def start(self, *apps, is_reached=True):
        for app in apps:
            lease = max(self.ledger.leases, default=0) + 1
            digest, handlers = encode_code([self._handler(app)], ())
            self.ledger.codes[digest] = WorkerCode(handlers, (), lease)
            self.ledger.leases[lease] = MagicMock(code=digest, queues=(), app=app)
            if is_reached:
                self.node.remote.routes.known[lease] = WorkerRoute("n1", 1, {"io": 1}, MagicMock())
        self.node.refresh()

    async def has_passed(self):
        """Returns the answers for a resolution, and for a flow."""
        looks = self.node.look_at_outbox, self.node.sure_look_at_outbox
        return await asyncio.gather(*(has_outbox_passed(look, 0) for look in looks))


@pytest.mark.parametrize("own", ["", "mail"])
@pytest.mark.parametrize("of_mail", [None, EMPTY])
async def test_another_applications_worker_does_not_hide_the_rows(own, of_mail):
    cluster = Cluster({"shop": FULL, "mail": of_mail}, own)
    cluster.start("shop", "mail")
    assert await cluster.has_passed() == [False, False]
    cluster.outboxes["shop"] = EMPTY
    assert await cluster.has_passed() == [True, True]


@pytest.mark.parametrize("own", ["", "mail"])
async def test_a_worker_that_is_not_connected_holds_others_up_only_while_it_has_its_lease(own):
    cluster = Cluster({"shop": FULL, "mail": None}, own)
    cluster.start("shop", is_reached=False)
    cluster.start("mail")
    assert await cluster.has_passed() == [False, False]
    del cluster.ledger.codes[cluster.ledger.leases.pop(1).code]
    cluster.node.refresh()
    assert await cluster.has_passed() == [True, True]


async def test_a_node_without_links_does_not_wait_for_workers_that_it_never_reaches():
    cluster = Cluster({"shop": EMPTY, "mail": EMPTY}, has_links=False)
    cluster.start("shop", is_reached=False)
    cluster.start("mail")
    assert await cluster.has_passed() == [True, True]


@pytest.mark.parametrize("own", ["", "shop"])
async def test_each_outbox_is_read_once_and_rows_in_a_shared_table_are_no_strays(own):
    def seen_by(app):
        rows = (OutboxRows(name, 2, name, is_ours=name == app) for name in ("shop", "mail", "gone"))
        return OutboxLook(tuple(rows), numbers=((1, 9),))

    cluster = Cluster({"shop": seen_by("shop"), "mail": seen_by("mail")}, own)
    cluster.start("shop", "shop", "mail", "mail")
    look = await cluster.node.look_at_outbox(5)
    assert sorted(cluster.asked) == (["mail"] if own else ["mail", "shop"])
    assert sorted((rows.app, rows.is_ours) for rows in look.rows) == [
        ("gone", False), ("mail", True), ("shop", True)
    ]  # fmt: skip


async def test_the_numbers_of_one_application_say_nothing_about_those_of_another():
    cluster = Cluster({"shop": FULL, "ads": OutboxLook(numbers=((70, 80),)), "mail": EMPTY})
    cluster.start("mail", "shop")
    first = await cluster.node.sure_look_at_outbox(5)
    cluster.start("ads")
    del cluster.ledger.leases[1]
    cluster.node.refresh()
    assert not (await cluster.node.sure_look_at_outbox(5)).has_passed(first)


async def test_rows_that_their_own_application_does_not_see_stay_strays():
    strays = OutboxRows("mail", 5, "first", is_ours=False)
    cluster = Cluster({"shop": OutboxLook((strays,), numbers=(None,)), "mail": EMPTY})
    cluster.start("shop", "mail")
    assert (await cluster.node.look_at_outbox(5)).rows == (strays,)


async def test_a_worker_that_takes_no_work_is_asked_if_it_is_the_only_one():
    cluster = Cluster({"shop": EMPTY, "mail": FULL}, own="shop")
    cluster.start("mail", is_reached=False)
    cluster.node.remote.routes.known[1] = WorkerRoute("n1", 1, {}, MagicMock())
    cluster.node.refresh()
    assert await cluster.has_passed() == [False, False]
    cluster.outboxes["mail"] = EMPTY
    assert await cluster.has_passed() == [True, True]
