"""Key rings for tests."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.encryption.aes_gcm import AesGcmRing
from oncekeeper.encryption.key_source import Source, id_of_key
from oncekeeper.encryption.keyring import NO_KEYS, KeyMissing, KeyRing, keys_in
from oncekeeper.log.port import ParkedTask, TaskLog, TaskResult
from tests.support.log_suite import ids_in, run

ONE, TWO, THREE = (f"{number:064x}" for number in (1, 2, 3))


def write_keys(file: Path, *keys: str) -> Path:
    """Writes a ring. The first key encrypts."""
    file.write_text("".join(f"{key}\n" for key in keys), encoding="ascii")
    file.chmod(0o600)
    return file


class PromptRing(AesGcmRing):
    """Has read its source again when a call returns. Its clock stands until it is told otherwise."""

    def __init__(self, file: Path) -> None:
        self.now_s = 0.0
        super().__init__(Source("file", str(file)), lambda: self.now_s)

    def _reload_if_due(self, every_s: dict[str, float]) -> None:
        super()._reload_if_due(every_s)
        if self._reading.ident is not None:
            self._reading.join()


def key_ring(file: Path, *keys: str) -> KeyRing:
    return AesGcmRing(Source("file", str(write_keys(file, *keys or (ONE,)))))


def tasks_wait_for_missing_keys(open_log: Callable[[KeyRing], TaskLog], folder: Path) -> None:
    """Fails unless a log keeps what was encrypted with a missing key, and gives it back when the key is there."""
    dead = ParkedTask("dead", 9, b'{"body":"marker"}', "ValueError: marker", 1)
    result = TaskResult(8, "shop.pay", b'"marker"')

    def opened(*keys: str) -> closing[Any]:
        return closing(open_log(key_ring(folder / "-".join(key[-1] for key in keys), *keys)))

    with opened(ONE) as log:
        log.append_to([(0, run(1, 2))])
        log.park([dead, msgspec.structs.replace(dead, id=10)])
        log.keep_results([result])
    with opened(TWO, ONE) as log:
        log.append_to([(0, run(3, 2))])
        assert keys_in(log.heads()) == set(log.ring.ids)
    with opened(ONE) as log:
        assert ids_in(log.read(0, 0, 2, 1 << 20)) == [1, 2]
        with pytest.raises(KeyMissing, match="add it there"):
            log.read(0, 2, 2, 1 << 20)
    with opened(TWO) as log:
        (_, locked), (_, other) = log.parked("dead", 0, 10)
        assert (locked.id, "add it there" in locked.reason) == (9, True), (
            "one such task does not hide the others"
        )
        log.drop_parked([other])
        assert [task for _, task in log.parked("dead", 0, 10)] == [locked]
    with closing(open_log(NO_KEYS)) as log:
        for ask in (lambda: log.read(0, 0, 2, 1 << 20), lambda: log.find_parked(ids_of([9]))):
            with pytest.raises(KeyMissing, match="has no encryption_keys"):
                ask()
    with opened(TWO, f"lost {id_of_key(bytes.fromhex(ONE))}") as log:
        assert next(item.reason for item in log.read(0, 0, 2, 1 << 20)).endswith("which is lost")
        assert "which is lost" in log.find_parked(ids_of([9]))[0].reason
        assert log.kept_results(ids_of([8])) == []
    with opened(TWO, ONE) as log:
        assert ids_in(log.read(0, 0, 4, 1 << 20)) == [1, 2, 3, 4]
        assert (log.find_parked(ids_of([9])), log.kept_results(ids_of([8]))) == ([dead], [result])
        log.drop_parked([dead])
        assert log.find_parked(ids_of([9])) == []
