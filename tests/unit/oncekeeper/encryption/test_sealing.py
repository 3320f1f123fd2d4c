"""A ring seals texts with its first key, opens those of all its keys, and follows the place where the keys are."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.encryption.aes_gcm import TEXTS_MAX, AesGcmRing
from oncekeeper.encryption.key_source import Source, id_of_key, ring_text
from oncekeeper.encryption.keyring import NO_KEYS, KeyMissing, is_sealed, key_of, readable_part
from oncekeeper.errors import InvalidTask, LogUnusable
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import ParkedTask, TaskLog
from oncekeeper.log.sealed_parking import open_parked, seal_parked
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.leader.task_requeuer import TaskRequeuer
from oncekeeper.raft.ledger.ledger import Ledger
from tests.support.key_files import ONE, TWO, PromptRing, write_keys

ONE_ID, TWO_ID = (id_of_key(bytes.fromhex(key)) for key in (ONE, TWO))


@pytest.fixture
def make(tmp_path: Path) -> Callable[..., PromptRing]:
    return lambda *keys: PromptRing(write_keys(tmp_path / "keys", *keys))


def test_a_sealed_text_shows_its_first_part_only(make: Callable[..., PromptRing]) -> None:
    ring = make(ONE)
    (text,) = ring.seal([(b"id 7", b" says marker")])
    assert (is_sealed(text), key_of(text), readable_part(text)) == (True, ONE_ID, b"id 7")
    assert b"marker" not in text
    assert ring.open(text) == b"id 7 says marker"


def test_a_text_from_before_the_keys_is_read_as_it_is(make: Callable[..., PromptRing]) -> None:
    assert make(ONE).open(b'{"v":1}') == b'{"v":1}'


def test_no_text_is_sealed_twice_in_the_same_way(make: Callable[..., PromptRing]) -> None:
    ring = make(ONE)
    assert len(set(ring.seal([(b"", b"same")] * 100))) == 100


def test_a_change_of_any_byte_is_noticed(make: Callable[..., PromptRing]) -> None:
    ring = make(ONE)
    (text,) = ring.seal([(b"id 7", b"secret")])
    for at in range(8, len(text)):
        with pytest.raises(InvalidTask, match="was changed"):
            ring.open(text[:at] + bytes([text[at] ^ 1]) + text[at + 1 :])
    with pytest.raises(InvalidTask, match="was changed"):
        ring.open(text[:30])


def test_the_first_key_encrypts_and_all_decrypt(make: Callable[..., PromptRing]) -> None:
    (old,) = make(ONE).seal([(b"", b"old")])
    ring = make(TWO, ONE)
    assert (ring.writes, ring.ids) == (TWO_ID, (TWO_ID, ONE_ID))
    assert ring.open(old) == b"old"
    assert key_of(ring.seal([(b"", b"new")])[0]) == TWO_ID


def test_keys_are_changed_while_the_ring_is_in_use(make: Callable[..., PromptRing], tmp_path: Path) -> None:
    (other,) = make(TWO).seal([(b"", b"other")])
    ring = make(ONE)
    with pytest.raises(KeyMissing, match=rf"key {TWO_ID}, which is not in file:.*keys: add it there"):
        ring.open(other)
    write_keys(tmp_path / "keys", TWO, ONE)
    ring.now_s += 0.5
    assert ring.open(other) == b"other", "a missing key is looked for at once"
    assert key_of(ring.seal([(b"", b"")])[0]) == TWO_ID
    write_keys(tmp_path / "keys", ONE, TWO)
    ring.now_s += 1
    assert key_of(ring.seal([(b"", b"")])[0]) == ONE_ID, "only the order has changed"
    write_keys(tmp_path / "keys", TWO, ONE)
    ring.now_s += 1
    assert ring.writes == TWO_ID
    (tmp_path / "keys").unlink()
    ring.now_s += 5
    assert ring.writes == TWO_ID, "if the file is lost, the keys that were read stay"
    assert "No such file" in ring.trouble
    write_keys(tmp_path / "keys", ONE)
    ring.now_s += 1
    assert (ring.writes, ring.trouble) == (ONE_ID, "")


def test_a_program_that_was_idle_for_long_does_not_encrypt_with_a_key_that_was_dropped(
    tmp_path: Path,
) -> None:
    now_s = 0.0
    ring = AesGcmRing(Source("file", str(write_keys(tmp_path / "keys", ONE))), lambda: now_s)
    write_keys(tmp_path / "keys", TWO)
    now_s = 3600.0
    assert key_of(ring.seal([(b"", b"")])[0]) == TWO_ID


def test_a_ring_that_begins_with_plain_encrypts_nothing_new(make: Callable[..., PromptRing]) -> None:
    (old,) = make(ONE).seal([(b"", b"old")])
    ring = make("plain", ONE)
    assert (ring.writes, ring.ids, ring.seal([(b"a", b"b")])) == ("", (ONE_ID,), [b"ab"])
    assert ring.open(old) == b"old"
    ring = make("plain")
    assert (ring.writes, ring.ids, ring.open(b"ab")) == ("", (), b"ab"), "the last key was dropped"


def test_a_task_is_parked_as_it_is_if_encryption_ends_at_that_moment(make: Callable[..., PromptRing]) -> None:
    class Ending(PromptRing):
        @property
        def writes(self) -> str:
            return ONE_ID  # as it was a moment ago

    task = ParkedTask("dead", 1, b"{}", "why", 1)
    ring = Ending(Path(make("plain", ONE).source.value))
    assert [open_parked(ring, each) for each in seal_parked(ring, [task])] == [task]


def test_what_needs_a_lost_key_does_not_wait_for_it(make: Callable[..., PromptRing]) -> None:
    (text,) = make(TWO).seal([(b"", b"gone")])
    ring = make(ONE, f"lost {TWO_ID}")
    assert (ring.writes, ring.ids) == (ONE_ID, (ONE_ID,))
    with pytest.raises(InvalidTask, match=f"key {TWO_ID}, which is lost"):
        ring.open(text)
    write_keys(Path(ring.source.value), ONE, TWO)
    ring.now_s += 1
    assert (ring.ids, ring.open(text)) == ((ONE_ID, TWO_ID), b"gone"), "it was found again"
    ring = make("plain", ONE, f"lost {TWO_ID}", TWO)
    assert ring.open(text) == b"gone", "it was found again"
    assert ring_text(ring.source.read()) == f"plain\n{ONE}\n{TWO}\n"


def test_the_leader_does_not_wait_for_the_key_of_a_task_that_may_run_again(
    make: Callable[..., PromptRing],
) -> None:
    log = MemoryLog(1, lambda: 1)
    log.ring = make(ONE)
    log.park([ParkedTask("dead", 7, b"{}", "why", 1)])
    log.ring = make(TWO)

    class Here:
        async def run(self, work: Callable[[TaskLog], Any]) -> Any:
            return work(log)

    sweeping = TaskRequeuer(Ledger(1), cast(RetryingLog, Here()), lambda: True, AsyncMock(), lambda _: None)
    asyncio.run(sweeping.those(ids_of([7])))
    asyncio.run(sweeping.all())
    assert log.parked("dead", 0, 1)[0][1].id == 7, "it waits for the key"


def test_a_derived_key_is_replaced_long_before_its_nonces_could_repeat(
    make: Callable[..., PromptRing],
) -> None:
    ring = make(ONE)
    first = ring.seal([(b"", b"")])[0]
    ring._left = 0
    second = ring.seal([(b"", b"")])[0]
    assert first[8:24] != second[8:24], "another salt"
    assert TEXTS_MAX < 1 << 32
    assert ring.open(first) == ring.open(second) == b""


def test_without_keys_a_sealed_text_says_what_to_do(make: Callable[..., PromptRing]) -> None:
    (text,) = make(ONE).seal([(b"", b"secret")])
    with pytest.raises(
        KeyMissing, match=f"key {ONE_ID}, but cluster.json on this machine has no encryption_keys"
    ):
        NO_KEYS.open(text)


def test_keys_come_from_the_environment_or_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RING", f"{TWO},{ONE}")
    assert list(Source("env", "RING").read()) == [TWO_ID, ONE_ID]
    assert list(Source("command", f"{sys.executable} -c 'print(\"{ONE}\")'").read()) == [ONE_ID]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("vault:x", "must be file:PATH, env:VARIABLE or command:COMMAND"),
        ("file:", "must be file:PATH"),
        ("file:gone", "file:.*/gone: No such file"),
        ("file:open", "mode 0644 lets others read it: chmod 600"),
        ("file:empty", "there is no key; make one: oncekeeper keys new FILE"),
        ("file:short", "line 2 must be a key, which has 64 hexadecimal digits"),
        ("env:NO_SUCH_VARIABLE", "this process has no such environment variable"),
        ("command:false", "command:false: it did not end well"),
        ("command:no-such-program", "there is no program no-such-program on PATH"),
        ("command:/no/such/program", "No such file"),
    ],
)
def test_a_source_that_has_no_keys_says_why_and_shows_no_secret(
    text: str, error: str, tmp_path: Path
) -> None:
    write_keys(tmp_path / "open", ONE).chmod(0o644)
    write_keys(tmp_path / "empty", "# nothing")
    write_keys(tmp_path / "short", ONE, ONE[:62])
    with pytest.raises(LogUnusable, match=error) as raised:
        Source.parse(text, tmp_path).read()
    assert ONE[:62] not in str(raised.value)
