"""A handler's submits belong to it also if its application knows only the addresses of the nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from oncekeeper import App, Client, CurrentTask, GiveUp, Refused
from oncekeeper.connection.discovery import role_token
from oncekeeper.context import TaskHost, _current
from oncekeeper.log.children import child_of, children_of
from oncekeeper.log.memory import MemoryLog
from oncekeeper.raft.ledger.commands import AllocateIds
from oncekeeper.submits.owned_records import digest_of
from oncekeeper.worker.attempt_runner import AttemptRunner
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.results import KeptResults
from tests.support.http_node import TOKEN
from tests.support.log_suite import keyed
from tests.support.remote_log import LogNode, log_node


class Died(BaseException):
    pass


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LogNode]:
    with log_node(tmp_path, MemoryLog(3)) as node:
        node.apply(AllocateIds(10))
        own = node.client()
        hosts.append(TaskHost(KeptResults(lambda: own, {})))
        monkeypatch.setenv("ONCEKEEPER_TOKEN", role_token(TOKEN, "submit"))
        yield node
        hosts.pop()


@pytest.fixture
def client(node: LogNode) -> Iterator[Client]:
    with Client(f"http://{node.address}") as client:
        yield client


def runner_of(function, took_effect=False) -> AttemptRunner:
    def as_task(answer):
        def call(task, *_):
            token = _current.set(task)
            try:
                return answer()
            finally:
                _current.reset(token)

        return call

    handler = App("shop").task(name="shop.order", on_doubt="check")(lambda: None).handler
    return AttemptRunner(handler, as_task(function), as_task(lambda: took_effect))


def attempt(number: int) -> CurrentTask:
    return CurrentTask(1, "shop.order", fence=number, attempt=number)


@pytest.mark.parametrize("count", [1, 1500])
def test_only_the_attempt_that_returns_submits(node: LogNode, client: Client, count: int) -> None:
    errors = [GiveUp("declined")]

    def order() -> None:
        client.store("shop.charge", [b"{}"] * count)
        assert not node.bodies()
        if errors:
            raise errors.pop()

    run = runner_of(order).for_plain()
    with pytest.raises(GiveUp):
        run(attempt(1), ())
    assert not node.bodies()
    run(attempt(2), ())
    assert len(node.bodies()) == sum(len(each.ids) for each in children_of([1], node.log).listed) == count


@pytest.mark.parametrize("took_effect", [True, False])
def test_the_check_decides_about_the_submits_of_a_dead_worker(
    node: LogNode, client: Client, took_effect: bool
) -> None:
    def order() -> None:
        with client.together():
            client.store("shop.charge", [b'{"n":1}'])
            client.store("shop.charge", [b'{"n":2}'])
        raise Died

    runner = runner_of(order, took_effect)
    with pytest.raises(Died):
        runner.for_plain()(attempt(1), ())
    assert runner.check(attempt(1), ()) is took_effect
    assert node.bodies() == [b'{"n":1}', b'{"n":2}'] * took_effect


def test_what_an_attempt_before_the_upgrade_has_stored_keeps_its_key(node: LogNode, client: Client) -> None:
    key = f"{node.identity.cluster_id}/1/{digest_of('shop.charge', b'{}')}/1"
    node.log.append([child_of(1, replace(keyed(key), handler="shop.charge", bodies=(b"{}",)))])

    def order() -> None:
        for body in (b'{"n":1}', b"{}", b"{}"):
            client.store("shop.charge", [body])

    runner_of(order).for_plain()(attempt(2), ())
    assert node.bodies() == [b'{"n":1}', b"{}", b"{}"]


def test_a_wrong_token_is_refused_although_the_worker_has_its_own(
    node: LogNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ONCEKEEPER_TOKEN", "wrong")
    with Client(f"http://{node.address}") as client, pytest.raises(Refused):
        runner_of(lambda: client.store("shop.charge", [b"{}"])).for_plain()(attempt(1), ())
    assert not node.bodies()
