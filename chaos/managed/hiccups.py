"""Faults in which the database keeps all its commits. No task may be in doubt for them."""

from __future__ import annotations

from functools import partial

from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.managed.database import NAME
from oncekeeper.chaos.managed.judge import LostTime
from oncekeeper.chaos.managed.platform import APP
from oncekeeper.chaos.managed.production import Production
from oncekeeper.chaos.strike_and_heal import now_ns
from oncekeeper.chaos.workload.sink import Sink
from oncekeeper.chaos.workload.traps import HOME
from oncekeeper.client import Client

_NOTICED_S = 25  # after this long, the readiness probe must know


def outage(production: Production) -> None:
    """It lasts longer than the tasks' grace."""
    server = production.database.primary
    production.draw.choice((server.stop, server.kill))()
    _lasts(production, production.draw.uniform(50, 70))
    server.start()


def outage_during_drain(production: Production) -> None:
    platform = production.platform
    production.database.primary.kill()
    with production.hurried():
        platform.drain(production.draw.choice(sorted(platform.serving)))
        production.start_containers()
        production.hold(10, 30)
    production.database.primary.start()
    production.wait_drained()


def blocked_commits(production: Production) -> None:
    """The synchronous replica is away."""
    with production.database.setting("synchronous_standby_names", "away"):
        _lasts(production, production.draw.uniform(45, 70))


def read_only(production: Production) -> None:
    """Providers do this when the disk is nearly full."""
    with production.database.setting("default_transaction_read_only", "on"):
        _lasts(production, _NOTICED_S)


def all_links_silent(production: Production) -> None:
    _silence(production, share=1)


def some_links_silent(production: Production) -> None:
    _silence(production, share=0.3)


def routine_work(production: Production) -> None:
    database = production.database
    refreshes = database.sql(
        "SELECT format('REFRESH MATERIALIZED VIEW %I.%I', schemaname, matviewname) FROM pg_matviews"
    )
    jobs = [
        ["BEGIN", *refreshes, "SELECT pg_sleep(5)", "COMMIT"],
        ["VACUUM FULL ANALYZE"],
        [f"REINDEX DATABASE {NAME}"],
        ["SELECT pg_stat_reset()", "SELECT pg_switch_wal()", "CHECKPOINT"],
    ]
    # A container that runs could vouch for the database, and so hide that the work looks like a restore.
    if production.draw.random() < 0.5:
        production.stop_containers()
    for job in production.draw.sample(jobs, len(jobs)):
        database.sql(*job)


def password_and_deploy(production: Production) -> None:
    """The platform replaces the containers, while their connections still work."""
    platform = production.platform
    production.database.change_password()
    for old in list(platform.serving):
        new = platform.start()
        production.wait("the new container is ready", partial(platform.is_ready, new))
        if old in platform.serving:  # otherwise it has died meanwhile, which the verdict reports
            platform.drain(old)
    production.wait_drained()


def password_and_restart(production: Production) -> LostTime:
    """Nobody replaces the containers, so they must make way. They cannot store the end of what they run."""
    database = production.database
    old = set(production.platform.serving)
    kept_ns = now_ns()
    database.change_password()
    database.primary.stop()
    database.front.point_to(database.front.target)  # a pooler would keep its clients
    database.primary.start()
    with production.hurried():
        production.wait(
            "the old containers end", lambda: not old & set(production.platform.containers.processes)
        )
    return production.lost_since(kept_ns, loses_submits=False)


def staging_copy(production: Production) -> None:
    """The copy has production's waiting and delayed tasks. Its container must run only a task of its own."""
    database = production.database
    name = f"staging_{now_ns()}"
    database.load(database.dump(), database.primary, name)
    url = database.programs_url(name)
    production.command(url, "database", "make-staging")
    (home := production.folder / name).mkdir()
    sink = Sink(home / "effects")
    with ContainerProcesses(url, APP, home, production.folder / "containers", {HOME: str(home)}) as staging:
        staging.start(name)
        client = Client(url)
        client.submit("managed.pay", {"n": 0, "seconds": 0}, queue="default", delay=20)
        client.close()
        production.wait("staging runs its own task", lambda: sink.has_effect("0"))
    others = {record.id_text for record in sink.read()} - {"0"}
    production.expect(not others, f"staging ran {len(others)} tasks of production")


def _lasts(production: Production, seconds: float) -> None:
    """Lets a fault last in which no container can work. Their probes must say so."""
    production.hold(seconds)
    ready = [name for name in production.platform.serving if production.platform.is_ready(name)]
    production.expect(not ready, f"{ready} still said 'ready' after {seconds:.0f} s")


def _silence(production: Production, share: float) -> None:
    """A proxy forgets connections. Each must be replaced, and until the end nobody is told."""
    database = production.database
    relay = production.draw.choice((database.front, database.endpoint))
    # If a pooler's own links stayed open on the server, no client of that pooler could do anything about it.
    tells_server = (database.has_pooler and relay is database.endpoint) or production.draw.random() < 0.5
    links = relay.links()
    silent = production.draw.sample(links, max(1, round(share * len(links))))
    for link in silent:
        link.go_silent(tells_server=tells_server)
    production.hold(30, 40)
    production.settle(None)
    for link in silent:
        link.close()
