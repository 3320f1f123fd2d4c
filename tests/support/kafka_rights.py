"""A broker that allows nothing unless an ACL does, and an account with the rights that docs/operate/kafka.md
names."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support.docs import DOCS
from tests.support.kafka_broker import ANSWER_S, admin, delete_topics, started, unique_prefix

LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanisms": "PLAIN",
    "sasl.username": "nodes",
    "sasl.password": "hunter2",
}
Right = tuple[str, str, str]
"""The kind of resource, what follows the prefix in its name, and the operation."""
_ROW = re.compile(r"^\| ([A-Z_, ]+) \| (topic|group)(?:s that begin with)? `PREFIX(\S*)` \|", re.M)
DOCUMENTED: list[Right] = [
    (kind.upper(), rest, operation)
    for operations, kind, rest in _ROW.findall((DOCS / "operate/kafka.md").read_text("utf-8"))
    for operation in operations.split(", ")
]


@dataclass(frozen=True)
class Account:
    kafka: Kafka
    prefix: str

    @property
    def servers(self) -> str:
        return self.kafka.bootstrap("SASL")

    @property
    def url(self) -> str:
        return f"kafka://{self.servers}/{self.prefix}"

    def grant(self, *rights: Right) -> None:
        client = admin(self.kafka.bootstrap())
        for answer in client.create_acls([AclBinding(*self._acl(each)) for each in rights]).values():
            answer.result(ANSWER_S)
        self._wait(rights, are_there=True)

    def withdraw(self, *rights: Right) -> None:
        client = admin(self.kafka.bootstrap())
        for answer in client.delete_acls([AclBindingFilter(*self._acl(each)) for each in rights]).values():
            answer.result(ANSWER_S)
        self._wait(rights, are_there=False)

    def _wait(self, rights: tuple[Right, ...], are_there: bool) -> None:
        client = admin(self.kafka.bootstrap())

        def is_known() -> bool:
            asked = [client.describe_acls(AclBindingFilter(*self._acl(each))) for each in rights]
            return all(bool(each.result(ANSWER_S)) == are_there for each in asked)

        eventually("the broker knows of the change", is_known)

    def _acl(
        self, right: Right
    ) -> tuple[ResourceType, str, ResourcePatternType, str, str, AclOperation, AclPermissionType]:
        kind, rest, operation = right
        pattern = ResourcePatternType.PREFIXED if rest else ResourcePatternType.LITERAL
        resource = ResourceType[kind], self.prefix + rest, pattern
        return *resource, "User:nodes", "*", AclOperation[operation], AclPermissionType.ALLOW


@pytest.fixture(scope="session")
def strict_kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kafka]:
    """The administrator comes in at the listener PLAIN, and may do everything."""
    jaas = 'org.apache.kafka.common.security.plain.PlainLoginModule required user_nodes="hunter2";'
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl.plain.sasl.jaas.config": jaas,
        "message.max.bytes": "2097164",  # as at Confluent Cloud
        "unclean.leader.election.enable": "true",  # as at Amazon MSK
    }
    kafka = started(
        tmp_path_factory.mktemp("strict"), listeners={"SASL": "SASL_PLAINTEXT"}, settings=settings
    )
    yield kafka
    kafka.kill()


@pytest.fixture
def account(strict_kafka: Kafka) -> Iterator[Account]:
    made = Account(strict_kafka, unique_prefix())
    made.grant(*DOCUMENTED)
    yield made
    made.withdraw(*DOCUMENTED)
    delete_topics(strict_kafka.bootstrap(), made.prefix)
