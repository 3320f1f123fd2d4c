"""The database of containers goes back to a time at which tasks waited that have run since."""

from __future__ import annotations

import pytest

from tests.support.diskless_shop import diskless_shop
from tests.support.postgres import PostgresServer, running_server

QUICK = {"grace_ms": 100}


@pytest.mark.nightly
@pytest.mark.parametrize("noticed_by", ["a running container", "the timeline", "a person"])
def test_after_a_restore_nothing_runs_twice_and_no_id_is_given_out_again(tmp_path, request, noticed_by):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        shop.start("a")
        shop.wait_up()
        shop.stop("a")
        waited = shop.submit("note", "waited", key="waited")
        if noticed_by == "the timeline":
            request.addfinalizer((copy := PostgresServer(of=server)).remove)
        else:
            server.copy()
        shop.start("a")
        shop.wait_for("waited")
        shop.submit("note", "lost")
        shop.wait_for("lost")
        if noticed_by != "a running container":
            shop.stop("a")
        if noticed_by == "the timeline":
            server.kill()
            copy.port = server.port
            copy.start()
            copy.promote()
        else:
            server.put_back()
        if noticed_by == "a running container":
            assert shop.ended("a") == 1
            assert "went back" in shop.log_text("a")
        if noticed_by == "a person":
            shop.command("database", "recover")
        for name in "bc":
            shop.start(name, settings=QUICK)
        shop.wait_up()
        assert sum("this cluster was recovered" in shop.log_text(name) for name in "bc") == 1
        # The container that ran it may have moved the restored log's position past it, before it stopped.
        is_known = noticed_by == "a running container" and waited.status() == "executed"
        assert is_known or waited.id in str(shop.command("in-doubt", "list"))
        shop.submit("note", "old-range")
        for text in ("new-1", "new-2"):
            shop.command("submit", "shop.note", "--body", f'{{"text": "{text}"}}')
        shop.wait_for("old-range", "new-1", "new-2")
        assert shop.stop("b", "c") == [0, 0]
        assert shop.effects() == ["lost", "new-1", "new-2", "old-range", "waited"]
