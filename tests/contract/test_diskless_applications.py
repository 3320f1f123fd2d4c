"""A cluster in a real PostgreSQL belongs to the application that came first."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from oncekeeper import App, SubmitFailed
from oncekeeper.diskless.applications import Application, OtherApplication, admit, change_names
from oncekeeper.diskless.schema import open_cluster
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.connection import Connection
from tests.support.postgres import running_server

SHOP = Application("shop", "shop", ("shop.pay",))
BLOG = Application("blog", "blog", ("blog.publish",))


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_server() as server:
        yield server.port


@pytest.fixture
def url(port: int, tmp_path) -> str:
    url = f"postgres://postgres@127.0.0.1:{port}/postgres?schema={tmp_path.name.lower()}"
    return open_cluster(url, create=True).log.url


def is_admitted(url: str, application: Application) -> bool:
    try:
        admit(url, application)
    except OtherApplication:
        return False
    return True


def celery(main: str, *tasks: str) -> Application:
    handlers = (
        "celery.celery.chord",
        "celery.oncekeeper:revoke",
        "celery.on_dead",
        *(f"celery.{each}" for each in tasks),
    )
    return Application(f"celery:{main}", "celery", handlers)


def has_run(url: str, *handlers: str) -> None:
    with closing(Connection(parse_url(url))) as connection:
        table = f"{connection.schema}.attempts"
        connection.execute(f"CREATE TABLE {table} (handler text, ended_at timestamptz)")
        connection.executemany(
            f"INSERT INTO {table} VALUES (?, now() - interval '1h')", [(each,) for each in handlers]
        )


def test_a_second_application_is_refused_until_a_person_adds_it(url):
    admit(url, SHOP)
    with pytest.raises(OtherApplication, match=r"'shop', and this is 'blog'.*schema=NAME.*apps --add blog"):
        admit(url, BLOG)
    assert change_names(url, ["blog"], []) == ("shop", "blog")
    assert [is_admitted(url, each) for each in (SHOP, BLOG)] == [True, True]
    assert change_names(url, [], ["shop"]) == ("blog",)
    assert [is_admitted(url, each) for each in (SHOP, BLOG)] == [False, True]
    with pytest.raises(ValueError, match="'shop' is none of the applications: blog"):
        change_names(url, [], ["shop"])


def test_of_applications_that_start_together_one_is_admitted(url):
    rivals = [Application(f"app{n}", f"app{n}") for n in range(6)]
    with ThreadPoolExecutor(6) as pool:
        admitted = list(pool.map(lambda each: is_admitted(url, each), rivals))
    assert change_names(url, [], []) == (rivals[admitted.index(True)].name,)
    assert sum(admitted) == 1


def test_projects_of_one_framework_are_told_apart_by_name_and_handlers(url):
    projects = (
        celery("shop", "pay"),
        celery("shop", "mail"),
        celery("store", "pay"),
        celery("blog", "publish"),
    )
    assert [is_admitted(url, each) for each in projects] == [True, True, True, False]


def test_the_applications_that_an_older_release_has_run_stay_and_no_other_comes_first(url):
    has_run(url, "shop.refund", "celery.pay", "celery.mail", "celery.celery.chord")
    starting = BLOG, celery("a", "pay"), SHOP, celery("b", "mail"), celery("c", "publish"), BLOG
    assert [is_admitted(url, each) for each in starting] == [False, True, True, True, False, False]


def test_a_program_of_another_application_stores_nothing(url):
    blog = App("blog", cluster=url)
    publish = blog.task(name="publish")(lambda: None)
    admit(url, SHOP)
    with closing(blog.client):
        for submit in (publish.submit, lambda: publish.submit_many([()])):
            with pytest.raises(SubmitFailed, match="belongs to the application 'shop', and this is 'blog'"):
                submit()
        assert not any(blog.client.with_log(lambda log: log.ends()).values())
        change_names(url, ["blog"], [])
        assert publish.options(key="first").submit().was_new
