"""The commands that change the ledger's schedules, and let them fire.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. It also has the
schedules. A *firing* is one time at which a schedule submits its task. An *entry* is one batch of commands in the
Raft log. ``name`` is always the schedule's name, and ``by`` names who has asked; a schedule keeps it for display.

A schedule fires only for times after its *last time* (wall clock). That is the last due time that has fired or was
left out. But it is at least the time when the schedule got its *times* (``when`` and ``zone``) or was resumed, or
the time to which ``MoveSchedule`` has moved it.

The answer is Done, Rejected if the command breaks a rule, or Stale if the sender's view of the schedule is
outdated. raft/ledger/schedules.py applies these commands.

raft/ledger/commands.py lists all commands. "Version N" says from which version of the ledger's rules on a command
or field counts.
"""

from __future__ import annotations

import msgspec


class Timetable(msgspec.Struct, frozen=True, array_like=True):
    """When a schedule fires, and the task that each firing submits.

    The ledger checks sizes, names, ``ttr_ms`` and ``catch_up``. It does not interpret ``when``, ``zone`` or
    ``body``."""

    when: str  # a cron line, or "every 10s" (oncekeeper/schedules.py)
    zone: str  # the IANA name of the time zone; "": UTC, or an interval, which needs none
    handler: str
    queue: str  # never "": the handler's queue is filled in before the schedule is put
    body: bytes  # the task's arguments, as JSON, which may be encrypted
    ttr_ms: int = 0  # the task's time limit; 0: the handler's own
    catch_up: str = "latest"
    """What to do when the oldest overdue firing is *missed*, which means overdue by more than the leader's setting
    ``schedule_late_ms``, as after an outage. "none" leaves out all overdue firings, "latest" all but the newest,
    and "all" runs the newest 1,000. If none is missed, all fire late; but with more than 1,000 overdue, this option
    applies anyway."""


class PutSchedule(msgspec.Struct, frozen=True, array_like=True, tag="P"):
    """Creates a schedule, or changes it. Rejected if the schedule has another ``owner``.

    A schedule that is new, or gets another ``when`` or ``zone``, does not fire for times up to ``now_ms``, unless
    it gets back the times that were set aside (``sets_aside``).
    """

    name: str
    timetable: Timetable
    owner: str  # "code": the application's code declares it; "hand": people made it
    by: str
    now_ms: int  # by the wall clock of the node that proposes it
    overlap: str = "allow"
    """"skip": a firing is left out while the task of the last one has not ended. Version 6."""
    seen_index: int = 0
    """Keeps a leader with an outdated view from undoing a newer deploy. When the leader puts or deletes a schedule
    that the code declares, it names here the last entry that it has applied. The answer is Stale if a later entry
    has made such a change, to any schedule. 0: no such condition, as in a person's command. Version 8."""
    sets_aside: bool = False
    """Counts only if this command changes ``when`` or ``zone``. True: the ledger keeps the schedule's former form
    for a day, because a rollback may bring back the code that declared it. If the next PutSchedule of this name has
    the former owner and times, the schedule goes on after the former form's last time, or after the last firing if
    that is later. ``catch_up`` decides which of the due times since then still fire. A pause, a resume or a
    MoveSchedule drops the former form. Version 8."""


class DeleteSchedule(msgspec.Struct, frozen=True, array_like=True, tag="D"):
    """Deletes a schedule. Rejected if it has another ``owner``; Done if there is no such schedule.

    Tasks that are in the task log already still run. Firings that wait for ``Launched`` are dropped. With
    ``sets_aside`` they stay, and the leader still appends their tasks."""

    name: str
    owner: str
    by: str = ""  # the ledger checks this text, but does not keep it
    seen_index: int = 0  # as in PutSchedule
    sets_aside: bool = False  # whether the deleted schedule is kept for a day, as in PutSchedule


class MoveSchedule(msgspec.Struct, frozen=True, array_like=True, tag="MS"):
    """The leader sends this when the wall clock has jumped: the schedule goes on with the times after ``to_ms``
    (raft/ledger/leaps.py). A move back to before the last firing lets times fire again, under new ids
    (``Launched.era``). Such a move is Stale while a firing of the schedule still waits for ``Launched``, because
    that task's id must not change. Version 8."""

    name: str
    revision: int  # as ``Fire.revision``: Stale if the schedule was changed or moved since
    from_ms: int  # the schedule's last time, as the leader knew it; Stale if that has changed
    to_ms: int  # wall clock; may be before ``from_ms``


class PauseSchedule(msgspec.Struct, frozen=True, array_like=True, tag="U"):
    """Pauses a schedule, or resumes it from ``now_ms`` on.

    Rejected if there is no such schedule. After a resume no earlier time fires, whatever ``catch_up`` says."""

    name: str
    paused: bool
    by: str
    now_ms: int  # by the wall clock of the node that proposes it


class Fire(msgspec.Struct, frozen=True, array_like=True, tag="F"):
    """Decides that a schedule fires for the time ``at_ms`` (wall clock). Done the first time, Stale if it is
    repeated, or if the schedule is paused or deleted.

    The ledger keeps the firing with its task until ``Launched``, or until the schedule is deleted and no longer
    kept (``sets_aside``). So if the leader dies, the next leader appends the task as it was decided, even if the
    schedule has changed. The answer is also Done if the ledger leaves the firing out because of ``overlap``.
    """

    name: str
    revision: int
    """The index of the entry whose PutSchedule or MoveSchedule last changed the schedule, as the leader knew it.
    Stale if there is a newer one. A pause or a firing does not change it."""
    at_ms: int
    runs: bool = True  # False: this time is left out because of ``catch_up``, and no task is made
    missed: int = 0
    """How many earlier firings ``catch_up`` leaves out, plus this one if ``runs`` is False. The ledger adds them to
    the schedule's count of missed firings. If there are any, and ``at_ms`` is over five minutes after the
    schedule's last time, the ledger also remembers that gap. The wall clock may have wrongly jumped ahead. If it is
    then corrected, the gap tells the leader where the schedule stood before (raft/ledger/leaps.py)."""
    after_ms: int = 0
    """The schedule's last time, as the leader knew it. Stale if the ledger has another time by now, so that a
    replaced leader cannot count times as missed which its successor has fired. 0: no such condition. Version 7."""


class Launched(msgspec.Struct, frozen=True, array_like=True, tag="N"):
    """Reports that the task of a firing is durably in the task log, so that the ledger can forget the firing."""

    name: str
    at_ms: int
    """With ``name``: the time for which the schedule has fired (wall clock)."""
    era: int = 0
    """The schedule's *era* when the task got its id: how often a MoveSchedule had taken it back to before its last
    firing. The era is a part of the id, so that a time can fire again. The ledger ignores this report if the
    schedule is in another era by now. Version 8."""
