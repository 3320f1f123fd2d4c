"""What a task needs when it runs in a test, in place of oncekeeper/django/connections.py."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

from asgiref.sync import AsyncToSync
from django.db import Error, connections

from oncekeeper.django.loops import djangos_executor, off_the_loop


@contextmanager
def sparing_the_test() -> Iterator[None]:
    """A statement that fails in a task must not break the transaction of the TestCase. Then, and only then, this
    takes back what the task has done."""
    with off_the_loop():
        found = connections.all(initialized_only=True)
        savepoints = [(each, each.savepoint()) for each in found if each.in_atomic_block]
    try:
        yield
    finally:
        with off_the_loop():
            for each, savepoint in savepoints:
                try:
                    each.savepoint_commit(savepoint)
                except Error:
                    each.set_rollback(False)
                    each.savepoint_rollback(savepoint)


@contextmanager
def calling_on_commit() -> Iterator[None]:
    """A TestCase never commits, so this calls the functions that the task has given to ``on_commit``."""
    before = {each.alias: len(each.run_on_commit) for each in connections.all(initialized_only=True)}
    yield
    for each in connections.all(initialized_only=True):
        while len(each.run_on_commit) > (first := before.get(each.alias, 0)):
            each.run_on_commit.pop(first)[1]()


@contextmanager
def with_connections_of_test() -> Iterator[None]:
    """Lends the test's connections to the thread in which an async task uses the ORM. With connections of its own,
    the task would not see the rows of a TestCase, and its writes would stay after the test."""
    with off_the_loop():
        lent = connections.all()
    with ExitStack() as undo:
        for each in lent:
            each.inc_thread_sharing()
            undo.callback(each.dec_thread_sharing)
        undo.callback(setattr, AsyncToSync.executors, "current", djangos_executor())
        # sync_to_async prefers this executor to all others.
        AsyncToSync.executors.current = undo.enter_context(ThreadPoolExecutor(1, "", _adopt, (lent,)))
        yield


def _adopt(lent: list[Any]) -> None:
    for each in lent:
        connections[each.alias] = each
