"""A broker as a hosted service has it: other defaults than Kafka's, and only the rights that were granted."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import KafkaException

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.log.children import child_of, children_of
from oncekeeper.log.generation import Generation
from oncekeeper.log.kafka.admin import ASK_S, Admin
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.log.kafka.names import Names, parse_url
from oncekeeper.log.kafka.plugin import PLUGIN
from oncekeeper.log.kafka.reader import Reader
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.plugins import LogAddress
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from tests.support.kafka_broker import stored, topics
from tests.support.kafka_member import member
from tests.support.kafka_rights import LOGIN, Account
from tests.support.real_kafka import working

pytestmark = pytest.mark.nightly

TASK = TaskBatch(queue="default", handler="h", ids=Ids(((1, 1),)), bodies=(b"{}",))
DELETE = ("TOPIC", ".q", "DELETE")
GROUP = ("GROUP", "", "READ")
WRITE = ("TOPIC", ".", "WRITE")


@pytest.fixture
def log(account: Account) -> Iterator[KafkaLog]:
    with closing(open_kafka(account.url, create=True, partitions=1, settings=LOGIN)) as log:
        yield log


@pytest.fixture
def logged_in(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in LOGIN.items():
        monkeypatch.setenv(f"ONCEKEEPER_KAFKA_{name.upper().replace('.', '_')}", value)


def test_topics_do_not_inherit_unclean_elections(account: Account, log: KafkaLog) -> None:
    log.append([TaskBatch(queue="mail", handler="h", ids=TASK.ids, bodies=TASK.bodies)])
    log.kept_results(TASK.ids)
    made = Admin(parse_url(account.url), KafkaSettings(LOGIN)).describe(
        topics(account.kafka.bootstrap(), account.prefix)
    )
    assert [each.config["unclean.leader.election.enable"] for each in made.values()] == ["false"] * 7
    assert log.risks() == []


@pytest.mark.usefixtures("logged_in")
def test_without_the_right_to_the_group_no_cluster_starts(account: Account, tmp_path: Path) -> None:
    account.withdraw(GROUP)
    place = LogAddress(url=account.url, directory=tmp_path, cluster_id="a" * 32, partitions=1)
    with pytest.raises(LogUnusable, match="Group authorization failed"):
        PLUGIN.open(place, create=True)


@pytest.mark.usefixtures("log")
def test_a_question_for_positions_names_the_missing_right_although_no_read_has_met_it(
    account: Account,
) -> None:
    account.withdraw(GROUP)
    address = parse_url(account.url)
    settings = KafkaSettings(LOGIN)
    reader = Reader(address, settings, Names(account.prefix).group, Admin(address, settings).ends)
    with closing(reader), pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        reader.committed([(f"{account.prefix}.q.default", 0)], ASK_S)


@pytest.mark.usefixtures("log")
async def test_a_node_that_may_not_join_says_so_and_joins_when_it_may(account: Account) -> None:
    account.withdraw(GROUP)
    async with member(account.servers, account.prefix, settings=LOGIN) as one:
        await one.until(lambda: "authorization failed" in one.group.outside, "the reason")
        account.grant(GROUP)
        await one.until(lambda: one.at, "its partition")
        assert one.group.outside == ""


def test_a_refused_producer_id_is_an_error_of_the_log_and_not_for_good(account: Account) -> None:
    open_kafka(account.url, create=True, partitions=1, settings=LOGIN).close()
    with closing(open_kafka(account.url, settings=LOGIN)) as log:
        account.withdraw(WRITE)  # Kafka gives no id to an account that may write to no topic.
        with pytest.raises((Unsent, UnknownAppend), match="Cluster authorization failed"):
            log.append([TASK])
        account.grant(WRITE)
        log.append([TASK])
    assert len(stored(account.kafka.bootstrap(), f"{account.prefix}.q.default")) == 1


@pytest.mark.usefixtures("logged_in")
def test_a_cluster_that_may_not_delete_says_so_and_works(account: Account, tmp_path: Path) -> None:
    account.withdraw(DELETE)
    direct = account.kafka.bootstrap()
    options = {"direct": direct, "prefix": account.prefix, "settings": {"log_keep_ms": 0}}
    with working(tmp_path, account.servers, nodes=1, **options) as cluster:
        ids = [*cluster.submit(count=10)]
        cluster.wait_committed()

        def titles() -> list[str]:
            found = [need["title"] for need in cluster.api().get("/v1/attention")["needs"]]
            return [title for title in found if "almost full" not in title]

        said = f"Node n1: topic {cluster.topic}: without the right DELETE the nodes cannot delete old tasks"
        eventually("one entry says it", lambda: titles() == [f"{said}: grant it"], 90)
        ids += cluster.submit(count=10, queue="mail")
        eventually("all have run", lambda: cluster.effects_of(ids) == [1] * 20)
        account.grant(DELETE)
        eventually("it is over", lambda: titles() == [] and not stored(direct, cluster.topic), 90)
        assert cluster.effects_of(ids) == [1] * 20


def test_a_log_that_may_not_create_the_topic_of_results_takes_tasks_and_names_the_topic(
    account: Account, log: KafkaLog
) -> None:
    assert log.risks() == []
    account.withdraw(("TOPIC", ".", "CREATE"))
    (risk,) = log.risks()
    assert risk.startswith(f"topic {account.prefix}.result: it is missing")
    assert [each.count for each in log.append([child_of(7, TASK)])] == [1]
    with pytest.raises(LogUnusable, match="no permission"):
        children_of([7], log)
    log.put_generation(Generation(ledger_version=7))
    assert log.missing_for_marks() == "", "until the upgrade is finished, handlers submit as they did before"
    log.put_generation(Generation(ledger_version=8))
    assert (log.takes_marks(), log.missing_for_marks()) == (False, f"topic {account.prefix}.result")
