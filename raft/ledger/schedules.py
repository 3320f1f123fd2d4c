"""Schedules, and their firings that were decided but may not be in the task log yet.

A *firing* is one time at which a schedule submits its task, and is identified by (schedule, time). The *ledger* is
the cluster's replicated state, and the *task log* has the submitted tasks. The leader's command ``Fire`` decides a
firing, once: it stores the firing together with its task, and moves the schedule's *last time* forward, up to which
nothing fires again. That time goes back to before a firing only if the wall clock has jumped, which begins a new
*era* (raft/ledger/leaps.py). After ``Fire``, any leader may append the task to the task log, under an id that is
computed from (schedule, time, era), and report ``Launched``. So another leader can repeat each step, and the task
still runs once:

- a leader that dies before ``Fire`` is decided has changed nothing;
- a leader that dies after it leaves the firing in the ledger, where the next leader finds it;
- a task that was appended twice runs once, because both copies have the same id;
- a leader that was frozen, and was replaced, may believe that times were missed which its successor has fired. So
  each ``Fire`` names the last time that its sender knows, and is refused if the ledger has another one.

The ledger does not decide when a firing is due, because it has no wall clock and does not interpret timetables. It
does decide whether a firing is left out because the last one's task has not ended (the option ``overlap``,
raft/ledger/overlaps.py).

From version 8 of the ledger's rules on, a command that deletes a schedule or changes its times (``when`` or
``zone``) may *set it aside*: the ledger keeps the former schedule, because the code that declares it may come back.
If the next ``PutSchedule`` comes within ``ASIDE_MS`` and has the former owner and times, the schedule goes on from
its former last time, or from its last firing if it has fired meanwhile. Its option ``catch_up`` decides which of
the missed times still fire. But if the schedule is paused, resumed or moved in between, the former one is dropped.

A schedule's last time (``last_ms``) is the later of ``fired_ms``, the last time that has fired or was left out, and
``since_ms``: when it got its times or was resumed, or the time to which the leader has *moved* it after a jump of
the clock. These times are by the wall clock.

An *entry* is one batch of commands in Raft's log, and ``state.index`` is the index of the one being applied. The
answer ``Stale`` means that a command rests on an outdated view of the schedule, and has changed nothing.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from oncekeeper.raft.ledger.answers import Done, Stale
from oncekeeper.raft.ledger.code_versions import RANKS_SINCE
from oncekeeper.raft.ledger.commands import (
    DeleteSchedule,
    Fire,
    Launched,
    PauseSchedule,
    PutSchedule,
    Timetable,
)
from oncekeeper.raft.ledger.events import ScheduleChanged
from oncekeeper.raft.ledger.input_checks import check_name, check_number, check_text, reject
from oncekeeper.raft.ledger.leaps import LEAPS_SINCE, TIME_MS_MAX, clock_of, note_gap
from oncekeeper.raft.ledger.overlaps import (
    OVERLAPS,
    OVERLAPS_SINCE,
    holds_back,
    leave_out,
    note_task,
    overlap_of,
)
from oncekeeper.raft.ledger.records import Firing, Schedule, ScheduleClock, SetAside
from oncekeeper.raft.ledger.state import LedgerState

CATCH_UPS: Final = ("none", "latest", "all")
"""The choices for the option ``catch_up``. A time is *missed* if it is overdue by more than the leader's setting
``schedule_late_ms``. If the oldest overdue time is missed, or over 1,000 are overdue, the option says which of the
overdue times still fire: none, only the latest, or all (at most the newest 1,000). Otherwise all fire late."""
OWNERS: Final = ("code", "hand")
"""Who has made a schedule: the application's code, or a person. Neither may replace or delete the other's.
Anybody may pause it."""
WHEN_BYTES_MAX: Final = 256  # of a cron line or interval (``when``), and of a time zone's name
ASIDE_MS: Final = 86_400_000  # how long a schedule stays set aside, by the ledger's own clock
AFTER_SINCE: Final = 7
"""From this version of the ledger's rules on, ``Fire.after_ms`` must be the schedule's last time, or the answer is
Stale. That stops a replaced leader (see the top of this file). An ``after_ms`` of 0 is always accepted."""
_MISSED_MAX: Final = 2**40  # how many missed times one ``Fire`` may report
_TTR_MS_MAX: Final = 2**40
"""The highest ``ttr_ms`` of a schedule's task: the time for which one attempt may run."""


def put_schedule(state: LedgerState, command: PutSchedule) -> Done | Stale:
    _check_timetable(state, command)
    name = command.name
    timetable = command.timetable
    now_ms = command.now_ms
    known = state.schedules.get(name)
    if known is not None:
        _check_owner(name, known, command.owner)
    elif len(state.schedules) >= state.settings.schedules_max:
        reject(f"name: {len(state.schedules)} schedules are known, as many as schedules_max allows")
    if not _begin_change(state, command):
        return Stale()
    former = _take_aside(state, name, command.owner)
    is_new = known is None
    known = known or former or Schedule(timetable, command.owner, command.by, False, state.index, now_ms)
    state.schedules[name] = known
    if not _put_overlap(state, command) and known.timetable == timetable and not is_new:
        return Done()
    since_ms = known.since_ms
    if not _has_times_of(known, timetable):
        since_ms = max(since_ms, now_ms)  # a new timetable must not fire for times before it was made
        if former is not None and _has_times_of(former, timetable):
            since_ms = former.since_ms
        _set_aside(state, command, known)
    # A changed schedule keeps the time of its last firing, so that it does not fire again for earlier times.
    state.schedules[name] = replace(
        known, timetable=timetable, by=command.by, revision=state.index, since_ms=since_ms
    )
    state.events.append(ScheduleChanged(name))
    return Done()


def _has_times_of(schedule: Schedule, timetable: Timetable) -> bool:
    return (schedule.timetable.when, schedule.timetable.zone) == (timetable.when, timetable.zone)


def _begin_change(state: LedgerState, command: PutSchedule | DeleteSchedule) -> bool:
    """Returns False if the sender has not seen the last entry that changed the schedules which the code declares
    (``declared_index``), because an outdated leader must not undo a newer change. Otherwise sets ``declared_index``
    to the present entry, and drops the schedules that were set aside too long ago. The later commands of that entry
    then pass without a check.

    ``seen_index`` is the last entry that the leader had applied. It is 0 in a person's command. For such a command,
    and before version 8 (RANKS_SINCE), this function checks and changes nothing, and returns True."""
    if state.version < RANKS_SINCE or not command.seen_index:
        return True
    if state.declared_index != state.index:
        if command.seen_index < state.declared_index:
            return False
        state.declared_index = state.index
        for name in [name for name, each in state.set_aside.items() if _is_over(state, each)]:
            _take_aside(state, name, "")
    return True


def _set_aside(state: LedgerState, command: PutSchedule | DeleteSchedule, schedule: Schedule) -> bool:
    """Sets the schedule aside if the command asks for that, from version 8 on. Returns whether it did."""
    is_kept = command.sets_aside and state.version >= RANKS_SINCE
    if is_kept:
        state.set_aside[command.name] = SetAside(schedule, state.now_ms)
    return is_kept


def _is_over(state: LedgerState, aside: SetAside) -> bool:
    return state.now_ms - aside.at_ms > ASIDE_MS


def _take_aside(state: LedgerState, name: str, owner: str) -> Schedule | None:
    """Removes what was set aside under this name. Returns that schedule if it has this owner (none has ""), and was
    set aside at most ASIDE_MS ago. Otherwise discards it, and returns None. Unless a present schedule has the name,
    that also drops the name's firings and other records, except the era."""
    aside = state.set_aside.pop(name, None)
    if aside is None:
        return None
    if aside.schedule.owner == owner and not _is_over(state, aside):
        return aside.schedule
    if name not in state.schedules:
        _forget(state, name)
    return None


def _forget(state: LedgerState, name: str) -> None:
    state.overlaps.pop(name, None)
    # The era stays, because it is a part of the tasks' ids. While the clock was wrongly ahead, future times have
    # fired under an earlier era. If a new schedule of this name began at era 0 again, its tasks for those times
    # could get the same ids, and be dropped as duplicates.
    if era := state.schedule_clocks.pop(name, ScheduleClock()).era:
        state.schedule_clocks[name] = ScheduleClock(era)
    state.set_aside.pop(name, None)
    if state.version >= 2:  # version 1 kept the firings, and must replay as it did
        # Delete the schedule's firings too. If the task log refuses their tasks, they would stay here for ever.
        for firing in [each for each in state.firings if each[0] == name]:
            del state.firings[firing]


def _put_overlap(state: LedgerState, command: PutSchedule) -> bool:
    """Stores the command's option ``overlap``. Returns whether that has changed it."""
    overlap = overlap_of(state, command.name)
    if state.version < OVERLAPS_SINCE or overlap.rule == command.overlap:
        return False
    state.overlaps[command.name] = replace(overlap, rule=command.overlap, in_a_row=0, held_since_ms=0)
    return True


def delete_schedule(state: LedgerState, command: DeleteSchedule) -> Done | Stale:
    check_name("name", command.name)
    check_text("by", command.by)
    _check_owner_word(command.owner)
    known = state.schedules.get(command.name)
    if known is None:
        return Done()
    _check_owner(command.name, known, command.owner)
    if not _begin_change(state, command):
        return Stale()
    del state.schedules[command.name]
    if not _set_aside(state, command, known):
        _forget(state, command.name)
    elif (overlap := state.overlaps.get(command.name)) is not None:
        # Reset the number of firings in a row that ``overlap`` has left out, and the time of the first of them. The
        # schedule no longer fires, so it must not look held up by its last task.
        state.overlaps[command.name] = replace(overlap, in_a_row=0, held_since_ms=0)
    state.events.append(ScheduleChanged(command.name))
    return Done()


def pause_schedule(state: LedgerState, command: PauseSchedule) -> Done:
    check_name("name", command.name)
    check_text("by", command.by)
    check_number("now_ms", command.now_ms, 1, TIME_MS_MAX)
    known = _known(state, command.name)
    if known.paused != command.paused:
        since_ms = known.since_ms if command.paused else max(known.since_ms, command.now_ms)
        # Drop what was set aside. If that came back later, it would catch up on the times of the pause.
        state.set_aside.pop(command.name, None)
        state.schedules[command.name] = replace(
            known, paused=command.paused, by=command.by, since_ms=since_ms
        )
        state.events.append(ScheduleChanged(command.name))
    return Done()


def fire(state: LedgerState, command: Fire) -> Done | Stale:
    check_name("name", command.name)
    check_number("at_ms", command.at_ms, 1, TIME_MS_MAX)
    check_number("missed", command.missed, 0, _MISSED_MAX)
    name = command.name
    at_ms = command.at_ms
    known = state.schedules.get(name)
    if known is None or known.paused or known.revision != command.revision:
        return Stale()
    last_ms = known.last_ms
    if at_ms <= last_ms or (state.version >= AFTER_SINCE and command.after_ms not in (0, last_ms)):
        return Stale()
    runs = command.runs
    overlap = overlap_of(state, name)
    if runs and holds_back(state, overlap):
        leave_out(state, name, overlap, at_ms)
        runs = False
    if runs:
        if len(state.firings) >= state.settings.firings_max:
            reject(
                f"name: {len(state.firings)} firings are on their way to the log, as many as firings_max allows"
            )
        state.firings[name, at_ms] = Firing(name, at_ms, known.revision, known.timetable)
        if state.version >= OVERLAPS_SINCE:
            note_task(state, name, overlap, at_ms)
    if command.missed:
        # Remember the span of missed times, if it is over five minutes. The cause may be a wall clock that was
        # wrongly set ahead. If that clock is then corrected, the span tells the leader where the schedule stood
        # before.
        note_gap(state, name, last_ms, at_ms)
    state.schedules[name] = replace(
        known, fired_ms=at_ms, fired=known.fired + runs, missed=known.missed + command.missed
    )
    state.events.append(ScheduleChanged(name))
    return Done()


def launched(state: LedgerState, command: Launched) -> Done:
    check_name("name", command.name)
    # The era is a part of the task's id. So a report from an earlier era is about another task, even if the time is
    # the same.
    if state.version < LEAPS_SINCE or command.era == clock_of(state, command.name).era:
        state.firings.pop((command.name, command.at_ms), None)
    return Done()


def _known(state: LedgerState, name: str) -> Schedule:
    known = state.schedules.get(name)
    if known is None:
        reject(f"name: there is no schedule {name}")
    return known


def _check_owner(name: str, known: Schedule, owner: str) -> None:
    if known.owner != owner:
        whose = "the application's code" if known.owner == "code" else "people, by hand"
        reject(f"name: schedule {name} is there already, and is owned by {whose}")


def _check_owner_word(owner: str) -> None:
    if owner not in OWNERS:
        reject(f"owner must be one of {', '.join(OWNERS)}")


def _check_timetable(state: LedgerState, command: PutSchedule) -> None:
    timetable: Timetable = command.timetable
    check_name("name", command.name)
    check_text("by", command.by)
    _check_owner_word(command.owner)
    check_number("now_ms", command.now_ms, 1, TIME_MS_MAX)
    check_text("when", timetable.when, WHEN_BYTES_MAX)
    check_text("zone", timetable.zone, WHEN_BYTES_MAX)
    check_name("handler", timetable.handler)
    check_name("queue", timetable.queue)
    check_number("ttr_ms", timetable.ttr_ms, 0, _TTR_MS_MAX)
    if timetable.catch_up not in CATCH_UPS:
        reject(f"catch_up must be one of {', '.join(CATCH_UPS)}")
    if state.version >= OVERLAPS_SINCE:
        if command.overlap not in OVERLAPS:
            reject(f"overlap must be one of {', '.join(OVERLAPS)}")
        if (command.overlap, timetable.catch_up) == ("skip", "all"):
            reject("overlap skip contradicts catch_up all")
    if len(timetable.body) > state.settings.schedule_bytes_max:
        limit = state.settings.schedule_bytes_max
        reject(f"body has {len(timetable.body)} bytes: at most {limit} are allowed in a schedule")
