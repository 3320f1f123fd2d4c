"""Which workers a node admits, and what they may declare."""

import pytest
from msgspec.structs import replace

from oncekeeper.declarations.limits import QueueLimit
from oncekeeper.node.links import packed
from oncekeeper.node.remote.admission import Unwelcome, enlisting, read_hello
from oncekeeper.node.remote.catalog import Catalog
from oncekeeper.raft.ledger.commands import Leave
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import HandlerInfo
from oncekeeper.worker.remote_messages import PROTOCOL, Enlistment, Greeting
from tests.support.ledger_driver import Driver


def info(name, queue, on_doubt="hold", **more):
    return HandlerInfo(name, "io", "short", False, 1000, 3, 10, 100, on_doubt, queue, app="shop", **more)


def hello(*handlers, host="host", secret=b"s" * 16):
    return Enlistment(host, secret, 0, 0, 1, 0, (), packed(handlers), {"io": 8})


def enlisted(said, allowed=(), known=()):
    return enlisting(said, "1.0", frozenset(allowed), {each.name: each for each in known}, 15_000)


def test_a_token_for_one_queue_changes_nothing_for_others_whatever_its_worker_says():
    driver = Driver()
    charge = info("charge", "pay")
    driver.raise_version(NEWEST)
    driver.do(Leave(driver.do(enlisted(hello(charge), ["pay"])).session))
    limits = QueueLimit("mail", concurrency=2), QueueLimit("pay", concurrency=1)
    lies = info("charge", "mail", "rerun"), info("refund", "pay", schedule="every 1s")
    command = enlisted(hello(info("send", "mail", queues=limits), *lies), ["mail"], known=[charge])
    driver.do(command)
    catalog = Catalog(driver.ledger, keeps_unused=True)
    catalog.refresh()
    send = info("send", "mail", queues=limits[:1])
    assert catalog.handlers == {"charge": charge, "refund": info("refund", "pay"), "send": send}
    assert [driver.ledger.queues_of(name) for name in ("charge", "refund", "send")] == [
        ("pay",),
        (),
        ("mail",),
    ]
    # It may still run the tasks of all its handlers that are submitted to its queue.
    assert (command.queues, set(catalog.takes(command.code))) == (("mail",), {"charge", "refund", "send"})


def test_the_ledger_learns_of_a_move_from_a_worker_that_joined_before_it_kept_queues():
    driver = Driver()
    driver.raise_version(7)
    old = info("send", "default")
    driver.do(enlisted(hello(old)))
    assert driver.ledger.queues_of("send") == ()
    driver.raise_version(8)
    driver.do(enlisted(hello(info("send", "mail"), host="new"), known=[old]))
    assert driver.ledger.queues_of("send") == ("default", "mail")


def test_the_name_of_a_worker_is_harmless_text_and_only_its_secret_gives_it():
    names = [
        enlisted(hello(info("a", "q"), host="\x1b[2J <b>", secret=each * 16)).name for each in (b"a", b"b")
    ]
    assert [name.partition("/")[0] for name in names] == ["__2J__b_"] * 2
    assert names[0] != names[1]


@pytest.mark.parametrize(
    ("protocol", "words"),
    [(0, "the worker's release 0.1 is too old"), (PROTOCOL + 1, "upgrade the nodes first")],
)
def test_a_worker_of_another_protocol_is_told_which_side_is_too_old(protocol, words):
    with pytest.raises(Unwelcome, match=words):
        read_hello(Greeting(protocol, "0.1", packed("in another format")))


def test_the_newer_code_counts_and_only_a_node_without_an_application_keeps_it_when_the_workers_are_gone():
    driver = Driver()
    driver.raise_version(NEWEST)
    bare = Catalog(driver.ledger, keeps_unused=True)
    with_app = Catalog(driver.ledger, keeps_unused=False)
    old = hello(info("a", "q"), info("gone", "q"))
    new = hello(info("a", "q", "rerun"), secret=b"t" * 16)
    leases = [driver.do(enlisted(each)).session for each in (old, new)]
    assert [bare.refresh(), with_app.refresh(), bare.refresh()] == [True, True, False]
    assert bare.handlers == with_app.handlers == {"a": info("a", "q", "rerun"), "gone": info("gone", "q")}
    for lease in leases:
        driver.do(Leave(lease))
    assert [bare.refresh(), with_app.refresh()] == [True, True]
    assert (bare.handlers, with_app.handlers) == ({"a": info("a", "q", "rerun")}, {})


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"name": ""}, "handler '': handler: must match"),
        ({"queue": "a b", "schedule": "every 1s"}, "queue: must match"),
        ({"ttr_ms": 2**47}, "ttr_ms: must be from"),
        ({"priority": 2**63}, "priority=9223372036854775808 must be"),
        ({"retry_delay_ms_max": 2**47}, "retry_delay_ms_max=140737488355328 must be"),
    ],
)
def test_a_handler_that_no_application_could_declare_never_reaches_the_ledger(wrong, words):
    with pytest.raises(Unwelcome, match=words):
        enlisted(hello(replace(info("a", "q"), **wrong)))
