"""A write of a handler with checks.django is in its transaction, is refused, or leaves the task to a person."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.contract.test_django import NIGHTLY, database_of, port  # noqa: F401
from tests.support.django_project import DjangoProject

CASES = """
import asyncio, json, sys, threading
from concurrent.futures import ThreadPoolExecutor, wait
from django.core.management import call_command
from django.db import connection, transaction
from oncekeeper import checks, current_task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.django import app, task
from shop.models import Effect

call_command("migrate", verbosity=0)
pool, wanted, written = ThreadPoolExecutor(1), [], threading.Semaphore(0)

def note(text):
    Effect.objects.create(text=text)

def serve(asked=threading.Semaphore(0)):
    wanted.append(asked)
    written.release()
    while asked.acquire():
        note(wanted.pop())
        written.release()

threading.Thread(target=serve, daemon=True).start()
written.acquire()

def in_a_pool(text):
    wait([pool.submit(note, text)])

def by_to_thread(text):
    asyncio.run(asyncio.to_thread(note, text))

def in_a_thread(text):
    thread = threading.Thread(target=transaction.atomic()(note), args=(text,))
    thread.start()
    thread.join()

def rolled_back_in_a_thread(text):
    def undone():
        with transaction.atomic():
            note(text)
            transaction.set_rollback(True)

    if current_task().attempt > 2:  # more than ``retries`` allows
        return note(text)
    thread = threading.Thread(target=undone)
    thread.start()
    thread.join()
    raise KeyError

def fails_after_a_thread(text):
    in_a_thread(text)
    raise KeyError

def by_the_application(text):
    wanted.append(text)
    wanted[0].release()
    written.acquire()

def reads_in_a_pool(text):
    pool.submit(Effect.objects.count).result()
    note(text)

def commit_as_sql(text):
    note(text)
    connection.cursor().execute("COMMIT")

def commit_of_the_driver(text):
    connection.connection.rollback()
    note(text)
    connection.connection.commit()

def end(): ...

@task(on_doubt=checks.django(), name="work", retries=1, retry_delay=0)
def work(way: str, text: str) -> None:
    globals()[way](text)
    end()

found = {}
for way in WAYS:
    for dies in (True, False):
        with InMemoryCluster() as cluster:
            cluster.use(app)
            if dies:
                cluster.crash(work, "end()")
            handle = work.submit(way, text := f"{way} {dies}")
            cluster.advance("1m")
            found.setdefault(way, []).append(f"{cluster.status(handle)} {Effect.objects.filter(text=text).count()}")
print(json.dumps(found))
"""
REFUSED = ["dead 0", "dead 0"]
TO_A_PERSON = ["suspect 1", "executed 1"]
ONCE = ["executed 1", "executed 1"]


@pytest.mark.parametrize(
    ("kind", "strict"),
    [
        ("sqlite", True),
        pytest.param("sqlite", False, marks=NIGHTLY),
        pytest.param("postgresql", True, marks=NIGHTLY),
        pytest.param("postgresql", False, marks=NIGHTLY),
    ],
)
def test_no_write_passes_the_mark(
    kind: str, strict: bool, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """Each pair is the task's state and its rows, if the worker dies after the write and if it does not."""
    project = DjangoProject.of_site(
        tmp_path, database_of(kind, request, tmp_path), ONCEKEEPER={"STRICT": strict}
    )
    own = REFUSED if strict else TO_A_PERSON
    expected = {"reads_in_a_pool": ONCE, "commit_as_sql": own, "commit_of_the_driver": own}
    # On SQLite, other threads would wait for the handler's lock.
    if strict or kind == "postgresql":
        expected |= {"in_a_pool": own, "by_to_thread": own}
    if kind == "postgresql":
        expected |= {"rolled_back_in_a_thread": ["dead 0"] * 2, "fails_after_a_thread": ["suspect 1"] * 2}
        expected |= {"in_a_thread": TO_A_PERSON} | ({"by_the_application": TO_A_PERSON} if strict else {})
    (tmp_path / "cases.py").write_text(f"WAYS = {list(expected)}\n{CASES}")
    assert json.loads(project.script("import cases")) == expected
