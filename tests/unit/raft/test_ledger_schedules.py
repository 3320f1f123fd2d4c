from __future__ import annotations

import pytest

from oncekeeper.raft.ledger.answers import Done, Rejected
from oncekeeper.raft.ledger.commands import (
    Command,
    DeleteSchedule,
    Fire,
    Launched,
    PauseSchedule,
    PutSchedule,
    Timetable,
)
from oncekeeper.raft.ledger.ledger import LedgerSettings
from tests.support.ledger_driver import Driver

DAILY = Timetable("0 9 * * *", "Europe/Berlin", "shop.report", "default", b"{}")


def put(driver: Driver) -> int:
    """Its revision."""
    assert driver.do(PutSchedule("daily", DAILY, "hand", "ann", 1000)) == Done()
    return driver.ledger.schedules["daily"].revision


def test_a_deleted_schedule_takes_its_firings_along_from_version_2_on() -> None:
    for version in (1, 2):
        driver = Driver()
        if version == 2:
            driver.raise_version(2)
        driver.do(Fire("daily", put(driver), 5000))
        driver.do(PutSchedule("other", DAILY, "hand", "ann", 1000))
        driver.do(Fire("other", driver.ledger.schedules["other"].revision, 5000))
        driver.do(DeleteSchedule("daily", "hand"))
        left = [("daily", 5000), ("other", 5000)] if version == 1 else [("other", 5000)]
        assert sorted(driver.ledger.firings) == left


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (Fire("daily", 1, 0), "at_ms=0 must be from 1 to 140737488355328"),
        (Fire("daily", 1, 1, True, -1), "missed=-1 must be from 0 to 1099511627776"),
        (PauseSchedule("none", True, "", 1), "name: there is no schedule none"),
        (PutSchedule("s", DAILY, "me", "", 1), "owner must be one of code, hand"),
        (PutSchedule("", DAILY, "hand", "", 1), "name must be 1 to 256 printable characters"),
        (
            PutSchedule("s", Timetable("x", "", "h", "q", bytes(70_000)), "hand", "", 1),
            "body has 70000 bytes: at most 65536 are allowed in a schedule",
        ),
        (
            PutSchedule("s", Timetable("x", "", "h", "q", b"{}", 0, "some"), "hand", "", 1),
            "catch_up must be one of none, latest, all",
        ),
        (
            PutSchedule("s", Timetable("x" * 300, "", "h", "q", b"{}"), "hand", "", 1),
            "when has 300 characters: at most 256 bytes are allowed",
        ),
    ],
)
def test_bad_input_is_rejected_with_field_and_rule(command: Command, reason: str) -> None:
    assert Driver().do(command) == Rejected(reason)


def test_full_rooms_refuse_what_is_new_and_take_what_is_known() -> None:
    driver = Driver(LedgerSettings(schedules_max=1, firings_max=1))
    revision = put(driver)
    assert isinstance(driver.do(PutSchedule("other", DAILY, "hand", "ann", 1)), Rejected)
    assert driver.do(Fire("daily", revision, 2000)) == Done()
    assert isinstance(driver.do(Fire("daily", revision, 3000)), Rejected)
    driver.do(Launched("daily", 2000))
    assert driver.do(Fire("daily", revision, 3000)) == Done()
