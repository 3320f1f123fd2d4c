"""Processes that look at a lock file do not disturb the one that takes it."""

from __future__ import annotations

import fcntl
import os
import signal
from pathlib import Path

import pytest

from oncekeeper.node.cluster import locks
from oncekeeper.node.cluster.locks import hold_lock, is_held, live_holder, lock_holder, signal_holder


def test_a_process_that_only_looks_keeps_nobody_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "node.lock"
    looking = os.open(path, os.O_RDWR | os.O_CREAT)
    fcntl.flock(looking, fcntl.LOCK_SH)

    def then_it_has_looked(path: Path) -> bool:
        held = is_held(path)
        os.close(looking)
        return held

    monkeypatch.setattr(locks, "is_held", then_it_has_looked)
    with hold_lock(path, "a node"):
        monkeypatch.undo()
        assert live_holder(path) == os.getpid()


def test_the_pid_of_the_last_holder_is_not_that_of_the_next(tmp_path: Path) -> None:
    path = tmp_path / "node.lock"
    with hold_lock(path, "a node"):
        path.write_text("1\n")  # as before the new holder has written its own
        assert (lock_holder(path), live_holder(path)) == (1, 0)


def test_a_signal_waits_for_a_holder_that_has_not_written_its_pid_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise `cluster down` would wait until its timeout, and then kill the nodes."""
    path = tmp_path / "node.lock"
    heard: list[int] = []
    former = signal.signal(signal.SIGUSR1, lambda number, _: heard.append(number))
    try:
        with hold_lock(path, "a node"):
            path.write_text("")
            monkeypatch.setattr(
                "oncekeeper.node.cluster.locks.time.sleep", lambda _: path.write_text(f"{os.getpid()}\n")
            )
            assert signal_holder(path, signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, former)
    assert heard == [signal.SIGUSR1]


def test_a_holder_is_found_while_it_closes_other_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "node.lock"
    others = [os.open(os.devnull, os.O_RDONLY)]  # it has a lower number than the lock
    readlink = os.readlink

    def close_and_read(link: str) -> str:
        if others and "/fd/" in str(link):
            os.close(others.pop())
        return readlink(link)

    with hold_lock(path, "a node"):
        monkeypatch.setattr(os, "readlink", close_and_read)
        assert live_holder(path) == os.getpid()
    assert not others
