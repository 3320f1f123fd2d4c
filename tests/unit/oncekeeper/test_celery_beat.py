"""The entries of beat_schedule become schedules, or are refused by name."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from celery import VERSION, Celery
from celery.beat import BeatLazyFunc
from celery.schedules import BaseSchedule, crontab

from oncekeeper import App, ApplicationError
from oncekeeper.celery import beat
from oncekeeper.celery.message import message_of
from oncekeeper.chaos.testing import InMemoryCluster


def celery_with(**conf: Any) -> Celery:
    celery = Celery(set_as_current=False)
    celery.conf.update(conf)
    return celery


def declared(celery: Celery) -> App:
    celery.finalize()
    app = App("celery")
    beat.declare(celery, app)
    return app


def schedules(celery: Celery) -> dict[str, tuple[str, str]]:
    return {name: (each.schedule, each.tz) for name, each in declared(celery).handlers.items()}


def entries(**when: Any) -> dict[str, dict[str, Any]]:
    return {name: {"task": "shop.report", "schedule": each} for name, each in when.items()}


def test_entries_become_schedules_in_celerys_time_zone() -> None:
    written = entries(
        a=30, b=timedelta(hours=2), c=crontab("*/15", "8-17", "mon-fri"), d=crontab(0, 9, 1, "1-7")
    )
    written["e"] = {"task": "shop.report", "schedule": timedelta(days=1), "relative": True}
    written["f"] = {"task": "shop.report", "schedule": timedelta(minutes=150), "relative": True}
    assert schedules(celery_with(beat_schedule=written, timezone="Europe/Berlin")) == {
        "celery.beat:a": ("every 30s", ""),
        "celery.beat:b": ("every 2h", ""),
        "celery.beat:c": ("clock */15 8-17 * * 1-5", "Europe/Berlin"),
        "celery.beat:d": ("clock 0 9 1-7 * 1", "Europe/Berlin"),
        "celery.beat:e": ("clock 0 0 * * *", "Europe/Berlin"),
        "celery.beat:f": ("every 2h", ""),  # Celery rounds each next time down to the hour
    }


def test_without_utc_and_a_time_zone_a_crontab_follows_the_machine() -> None:
    from tzlocal import get_localzone_name

    found = schedules(celery_with(beat_schedule=entries(a=crontab(0, 9)), enable_utc=False))
    assert found == {"celery.beat:a": ("clock 0 9 * * *", get_localzone_name())}


@pytest.mark.parametrize("signal", ["on_after_configure", "on_after_finalize"])
def test_add_periodic_task_works_in_a_receiver(signal: str) -> None:
    celery = Celery(set_as_current=False)

    def add(sender: Celery, **_: object) -> None:
        sender.add_periodic_task(10, sender.signature("shop.say", ("hello",)))
        sender.add_periodic_task(20, sender.signature("shop.say", ("hello!",)))

    getattr(celery, signal).connect(add)
    assert sorted(schedules(celery).values()) == [("every 10s", ""), ("every 20s", "")]


@pytest.mark.parametrize(
    ("conf", "is_cleaned"),
    [
        ({"result_backend": "db+sqlite://"}, True),
        ({"result_backend": "db+sqlite://", "result_expires": None}, False),
        ({"result_backend": "cache+memory://"}, False),  # it expires results itself
        ({}, False),
    ],
)
def test_old_results_are_deleted_at_four_if_the_backend_needs_it(conf: Any, is_cleaned: bool) -> None:
    cleanup = {"celery.beat:celery.backend_cleanup": ("clock 0 4 * * *", "UTC")}
    assert schedules(celery_with(**conf)) == (cleanup if is_cleaned else {})


def test_one_error_names_each_entry_that_cannot_be_kept() -> None:
    class Workdays(crontab):
        def is_due(self, last_run_at: datetime) -> Any: ...

    class solar(BaseSchedule):
        pass

    yesterday = crontab(nowfun=lambda: datetime.now(UTC) - timedelta(days=1))
    written = entries(good=10, own=Workdays(), sun=solar(), quick=0.01, shifted=yesterday)
    written |= {"misspelt": {"task": "a", "schedule": 1, "arg": ()}, "empty": {}}
    with pytest.raises(ApplicationError) as raised:
        declared(celery_with(beat_schedule=written))
    reasons = dict(line.split(": ", 1) for line in str(raised.value).splitlines())
    assert list(reasons) == [f"beat_schedule[{name!r}]" for name in written if name != "good"]
    assert "class Workdays is not supported" in reasons["beat_schedule['own']"]
    assert "use a row of django-celery-beat" in reasons["beat_schedule['sun']"]


def test_another_scheduler_is_refused() -> None:
    with pytest.raises(
        ApplicationError, match=r"beat_scheduler='redbeat\.RedBeatScheduler' is not supported"
    ):
        beat.has_rows(celery_with(beat_scheduler="redbeat.RedBeatScheduler"))


def test_each_time_sends_the_task_with_its_arguments_and_options(oncekeeper_cluster: InMemoryCluster) -> None:
    sent = []
    numbers = iter(range(10))
    entry = {"args": (BeatLazyFunc(next, numbers),), "kwargs": {"to": "ann"}, "options": {"queue": "mail"}}
    celery = celery_with(beat_schedule={"a": {"task": "shop.report", "schedule": 10, **entry}})
    celery.send_task = lambda *args, producer, **options: sent.append((*args, options))
    oncekeeper_cluster.use(declared(celery))
    oncekeeper_cluster.advance("30s")
    options = {"queue": "mail"} | ({"headers": {"celery_beat_task": True}} if VERSION >= (5, 7) else {})
    assert sent == [("shop.report", [number], {"to": "ann"}, options) for number in range(3)]


@pytest.mark.parametrize(("hours_late", "count"), [(0, 1), (5, 0)])
def test_a_crontab_that_is_later_than_the_deadline_is_left_out(
    hours_late: int, count: int, oncekeeper_cluster: InMemoryCluster
) -> None:
    at = datetime.now(UTC) - timedelta(hours=hours_late)
    sent = []
    celery = celery_with(
        beat_schedule=entries(a=crontab(at.minute, at.hour)), beat_cron_starting_deadline=3600
    )
    celery.send_task = lambda name, *_, **__: sent.append(name)
    oncekeeper_cluster.use(app := declared(celery))
    app.client.submit("celery.beat:a", {}, queue=beat.OPTIONS["queue"])
    oncekeeper_cluster.run()
    assert sent == ["shop.report"] * count


def skipping(**fields: Any) -> Celery:
    fields["options"] = {"overlap": "skip", **fields.get("options", {})}
    celery = celery_with(
        beat_schedule={"a": {"task": "shop.report", "schedule": 10, **fields}},
        task_routes={"shop.*": {"queue": "slow"}},
    )

    @celery.task(name="shop.report", shared=False)
    def report(*_: object) -> None: ...

    return celery


def test_an_entry_that_skips_overlaps_runs_its_task_in_the_queue_of_its_route() -> None:
    at = datetime(2030, 1, 2, tzinfo=UTC)
    app = App("celery")
    (entry,) = beat.declare(skipping(args=[at], options={"expires": 60}), app)
    assert (entry.task.name, dict(app.handlers)) == ("shop.report", {})
    assert entry.options == {
        "name": "beat:a", "queue": "slow", "expires": 60, "schedule": "every 10s", "tz": "", "overlap": "skip",
    }  # fmt: skip
    assert message_of("shop.report", entry.call, None).payload == [[at], {}, {}]


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"options": {"overlap": True}}, "overlap must be one of allow, skip, not True"),
        ({"options": {"countdown": 5}}, "not with countdown"),
        ({"task": "other.report"}, "other.report is none"),
        ({"args": [BeatLazyFunc(int)]}, "BeatLazyFunc"),
        ({"args": [object()]}, "not JSON serializable"),
    ],
)
def test_what_does_not_go_with_overlap_is_refused(fields: dict[str, Any], said: str) -> None:
    with pytest.raises(ApplicationError, match=rf"beat_schedule\['a'\]: .*{said}"):
        declared(skipping(**fields))
