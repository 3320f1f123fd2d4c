"""Makes every mistake of one key in times and cron lines. The reader must refuse the result, or read it as a person
would. No test here asks the library under the reader what a text means."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest

from oncekeeper.errors import InvalidSchedule, InvalidTask
from oncekeeper.message.envelope import parse_time, time_text
from oncekeeper.schedules import check, check_new, misleading_step, parse
from oncekeeper.text.moments import read_moment
from oncekeeper.text.units import duration_ms


def mistyped(text, keys):
    """Returns the texts in which a key was left out, added, replaced, or swapped with the next one."""
    cuts = [(text[:at], text[at:]) for at in range(len(text) + 1)]
    return sorted(
        {before + after[1:] for before, after in cuts}
        | {before + key + after[skipped:] for before, after in cuts for key in keys for skipped in (0, 1)}
        | {before + after[1::-1] + after[2:] for before, after in cuts}
    )


def as_a_person_reads(text):
    """Reads the numbers in their order, whatever stands between them. The last sign of the text begins a zone,
    unless it ends with the letters of one."""
    zone = timedelta()
    if not text.strip()[-1].isalpha():
        text, sign, offset = re.fullmatch(r"(.*)([+-])(.*)", text).groups()
        hours, minutes = re.findall(r"\d\d?", offset + " 0")[:2]
        zone = timedelta(hours=int(sign + hours), minutes=int(sign + minutes))
    year, *pairs = re.findall(r"^\s*\d{4}|\d\d?", text)
    fraction = float("0." + "".join(pairs[5:]) + "0")
    return datetime(int(year), *map(int, pairs[:5]), tzinfo=UTC) + timedelta(seconds=fraction) - zone


@pytest.mark.parametrize(
    "clean",
    [
        "2026-12-24T18:30:15.250Z",
        "2026-12-24T09:15+01:00",
        "2026-12-24 09:10:05 -0530",
        "2026-12-24 18:30:15 UTC",
        "20261224T1830Z",
    ],
)
def test_a_mistyped_time_is_refused_or_read_as_a_person_reads_it(clean):
    accepted = {}
    for text in mistyped(clean, "019 -+:.,;/_TtZh\u0663"):
        try:
            accepted[text] = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=parse_time(text, "due"))
        except InvalidTask:
            continue
    assert clean in accepted
    differ = {
        text
        for text, at in accepted.items()
        if abs(at - as_a_person_reads(text)) >= timedelta(milliseconds=1)
    }
    assert differ == set()


@pytest.mark.parametrize(
    "text",
    [
        "2026-12-24 17:00:00 UTC",
        "2026-12-24t17:00z\r",
        "2026-12-24 18:00:00 +0100",
        "2026-12-24 18:00:00+01",
        "2026-12-24T17:00:00,000000000Z",
        "2026-12-24,\u00a017:00 GMT",
        "2026-W52-4T12-05:00",
        "20261224T170000Z",
    ],
)
def test_a_clear_time_is_taken_as_programs_print_it(text):
    assert time_text(parse_time(text, "due")) == "2026-12-24T17:00:00.000Z"


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("2026-12-24T18.30Z", "write colons"),
        ("2026-12-24T18:30.15Z", "write colons"),
        ("2026-12-24T09-05", "write colons"),
        ("2026-12-24+01:00", "needs a time of day"),
        ("2026-12-24-05:00", "needs a time of day"),
        ("2026-12-24T18:00-19:00", "14 hours"),
        ("2026-12-24T18:00:00 01:00", "%2B"),
        ("2026-12-24 06:00 pm", "without AM or PM"),
        ("2026-12-24 18:00 CET", "an offset such as"),
        ("2027-01-05 9:00 UTC", "hour with two digits"),
        ("01/02/2026", "year first"),
        ("2026-02-30", "day"),
    ],
)
def test_an_unclear_time_is_refused_with_what_to_change(text, advice):
    with pytest.raises(ValueError, match=advice):
        read_moment(text)


def test_a_capital_m_is_a_minute_only_next_to_hours_or_seconds():
    assert [duration_ms(text) for text in ("1H30M", "2M30S")] == [5_400_000, 150_000]
    for text in ("30M", "1M 2d", "1d1M"):
        with pytest.raises(ValueError, match="M may be a month"):
            duration_ms(text)


def firings(line, count):
    # Just before 2027 begins.
    timing = parse(line)
    found = [1_798_761_599_999]
    for _ in range(count):
        found.append(timing.after(found[-1]))
    return found[1:]


@pytest.mark.parametrize(
    ("form", "clean", "unit_ms"),
    [("{} * * * *", "*/15", 60_000), ("{} * * * *", "10/30", 60_000), ("0 {} * * *", "*/6", 3_600_000),
     ("0 {} * * *", "9-17/4", 3_600_000), ("0 0 * * {}", "1-5/2", 86_400_000)],
)  # fmt: skip
def test_a_mistyped_step_fires_that_far_apart_or_is_refused_or_warned_of(form, clean, unit_ms):
    quiet = []
    for term in mistyped(clean, "01479*/-, "):
        try:
            line = check_new(form.format(term), "", "latest", stored="")[0]
        except InvalidSchedule:
            continue
        term = line.split()[form.split().index("{}")]
        if "/" not in term or "," in term:
            continue
        apart = {(later - at) / unit_ms for at, later in pairwise(firings(line, 62))}
        step = int(term.rpartition("/")[2])
        if misleading_step(line):
            assert step in apart != {step} or step == 1, line
        else:
            assert apart == {step} or ("-" in term and (step in apart or step == 1)), line
            quiet.append(term)
    assert clean in quiet


@pytest.mark.parametrize(
    "line",
    ["*/90 * * * *", "45/30 * * * *", "0 9-17/12 * * *", "0 0 */45 * *", "0 0 L/2 * *", "0 0 1 */18 *",
     "0 0 * * mon/14", "5,*/61 * * * *"],
)  # fmt: skip
def test_a_step_that_is_never_taken_is_refused_if_new_and_fires_as_before_if_stored_or_declared(line):
    with pytest.raises(InvalidSchedule):
        check_new(line, "", "latest", stored="")
    with pytest.warns(UserWarning, match="the schedule"):
        assert check(line) == check_new(line, "", "latest", stored=line) == (str(parse(line)), "", "latest")


@pytest.mark.parametrize(
    "line",
    [
        "*/60 * * * *",
        "0 */24 * * *",
        "0 0 */2 * *",
        "0 0 1 */3 *",
        "0 0 1-7 * */7",
        "0 0 */100,1-7 * mon",
        "clock */25 * * * *",
    ],
)
def test_a_step_that_says_what_it_does_gets_no_warning(line):
    assert misleading_step(line) == ""


@pytest.mark.parametrize(
    ("typed", "stored"),
    [("utc", "UTC"), ("europe/berlin\r", "Europe/Berlin"), ("America/New York", "America/New_York")],
)
def test_a_zone_is_stored_under_the_name_that_every_release_reads(typed, stored):
    assert check("0 9 * * *", typed) == ("0 9 * * *", stored, "latest")
