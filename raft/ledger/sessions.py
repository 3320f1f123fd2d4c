"""Sessions and the ledger's clock.

A *session* is a node's registration in the *ledger*, the replicated record of tasks. Its heartbeats renew it, and
it *lapses* without them. Then it is *absent* while its tasks may still run, and closes afterwards. If a heartbeat
comes before it closes, the session is live again (raft/ledger/absences.py). Each *claim* (the right to run a task)
says for how long the task may run on after its session has expired. After that time, or when the session closes,
the task is *in doubt*: it does not run again until evidence or a decision allows that. A node's *incarnation* grows
with each start, and each time that it joins anew because it has lost its session.

*Ledger time* moves only by ``Advance``, in which the timekeeper (usually the leader) reports how much monotonic
time has passed. One ``Advance`` adds a limited time at most. The first ``Advance`` of a new timekeeper usually adds
nothing, because the time that it measured may overlap with time that its predecessor has added already. If ledger
time ran too fast, a session could lapse before its node has stopped working. If it runs a little slow, a session
only lapses later.

Nodes without disks keep the ledger in a database, and so share the database's clock. Only with such nodes does
ledger time catch up after a *standstill*, over five seconds without an ``Advance`` (from version 8 on), so that
retries and rate limits count that time. The jump has a limit (raft/ledger/standstills.py). The sessions' deadlines
move ahead by at least that jump, so that it ends no session whose node may still run tasks.

Ledger time moves in steps of up to a second, so it ends a session a step or two late, and later still if the leader
has died. From version 5 on, the leader does not wait for that: it measures by itself how long a node has been
silent, and proposes ``Lapse`` (node/leader/silent_nodes.py). The command carries the ``expires_ms`` of the last
heartbeat that the leader knows, and has no effect if a later heartbeat has changed that value. Therefore no two
heartbeats of a session may set the same ``expires_ms``, even if ledger time stands still between them.
"""

from __future__ import annotations

from msgspec.structs import replace

from oncekeeper.dedup.claims import IdIndex
from oncekeeper.raft.ledger.absences import absent_named, close, lose, lose_silent, resume
from oncekeeper.raft.ledger.answers import Advanced, Done, Gone, Joined, Renewed
from oncekeeper.raft.ledger.commands import Advance, Heartbeat, Join, Lapse, Leave
from oncekeeper.raft.ledger.events import SessionOpened
from oncekeeper.raft.ledger.input_checks import check_name, check_number, check_text, reject
from oncekeeper.raft.ledger.records import NodeSeen, Session
from oncekeeper.raft.ledger.retention import retire
from oncekeeper.raft.ledger.standstills import catch_up
from oncekeeper.raft.ledger.state import LedgerState

HTTP_BYTES_MAX = 256  # of ``Join.http``, the address of the node's HTTP API
LAPSES_SINCE = 5
"""The first version of the ledger that has ``Lapse``."""


def join(state: LedgerState, command: Join) -> Joined:
    settings = state.settings
    check_name("node", command.node)
    check_number("incarnation", command.incarnation, 0, 2**63 - 1)
    check_number(
        "timeout_ms", command.timeout_ms, settings.session_timeout_ms_min, settings.session_timeout_ms_max
    )
    check_text("http", command.http, HTTP_BYTES_MAX)
    # ``speaks`` is the highest version of the ledger's rules that the node knows. Version 1 did not check it.
    if state.version >= 2 and command.speaks < state.version:
        reject(f"{command.node} speaks ledger versions up to {command.speaks}, and this ledger has version "
               f"{state.version}: install the release of Oncekeeper there that the other nodes run")  # fmt: skip
    seen = state.nodes.get(command.node)
    if seen is not None and command.incarnation < seen.incarnation:
        reject(f"incarnation={command.incarnation} of {command.node} must be at least {seen.incarnation}, "
               "which has joined")  # fmt: skip
    live = state.session_of.get(command.node)
    if live is None and len(state.sessions) >= settings.sessions_max:
        reject(f"node: {len(state.sessions)} sessions are live, as many as sessions_max allows")
    if isinstance(absent := absent_named(state, command.node), Session):
        if absent.incarnation == command.incarnation:
            resume(state, absent)
            live = absent.session
        else:
            close(state, absent, "replaced")
    if live is not None and state.sessions[live].incarnation < command.incarnation:
        close(state, state.sessions[live], "replaced")
        live = None
    # A repeated Join keeps its session. A new session gets the index of this Raft entry as its number. If the last
    # session's number is that high already, as when one entry has several Joins, it gets the number after that.
    number = live if live is not None else max(state.index, state.last_session + 1)
    session = Session(
        session=number,
        node=command.node,
        incarnation=command.incarnation,
        timeout_ms=command.timeout_ms,
        expires_ms=_unused(state, live, state.now_ms + command.timeout_ms),
        consumes=command.consumes,
        http=command.http,
    )
    state.sessions[number] = session
    state.heard[number] = Heartbeat(number, command.speaks, queues=command.queues)
    _remember_node(state, session)
    if live is None:
        state.last_session = number
        state.session_of[command.node] = number
        state.open[number] = IdIndex()
        state.events.append(SessionOpened(number, command.node, command.incarnation))
    return Joined(number, state.now_ms)


def _remember_node(state: LedgerState, session: Session) -> None:
    state.nodes[session.node] = NodeSeen(session.incarnation, state.now_ms)
    if len(state.nodes) > state.settings.nodes_max:
        # Forget the node that joined longest ago and has no session. The ledger can then no longer refuse an older
        # incarnation of that node.
        gone = state.nodes.keys() - {
            session.node,
            *state.session_of,
            *(each.node for each in state.absent.values()),
        }
        oldest = min(gone, key=lambda node: (state.nodes[node].joined_ms, node), default=None)
        if oldest is not None:
            del state.nodes[oldest]


def heartbeat(state: LedgerState, command: Heartbeat) -> Renewed | Gone:
    check_number("session", command.session, 0, 2**63 - 1)
    if not isinstance(session := state.holder(command.session), Session):
        return Gone(command.session)
    if command.session in state.absent:
        resume(state, session)
    state.heard[command.session] = command
    state.clocks[command.session] = state.wall_ms
    expires_ms = _unused(state, session.session, state.now_ms + session.timeout_ms)
    state.sessions[command.session] = replace(session, expires_ms=expires_ms)
    return Renewed(state.now_ms)


def _unused(state: LedgerState, session: int | None, expires_ms: int) -> int:
    """Returns ``expires_ms``, raised if needed so that it is above that of the session's last renewal, because
    ``Lapse`` tells the renewals apart by it. ``session`` None: the session is new."""
    if session is None or state.version < LAPSES_SINCE:
        return expires_ms
    return max(expires_ms, state.sessions[session].expires_ms + 1)


def lapse(state: LedgerState, command: Lapse) -> Done | Gone | Renewed:
    check_number("session", command.session, 0, 2**63 - 1)
    session = state.sessions.get(command.session)
    if session is None:
        return Gone(command.session)
    if session.expires_ms != command.expires_ms:
        return Renewed(state.now_ms)
    lose(state, session)
    return Done()


def leave(state: LedgerState, command: Leave) -> Done | Gone:
    check_number("session", command.session, 0, 2**63 - 1)
    if (holder := state.holder(command.session)) is None:
        return Gone(command.session)
    close(state, holder, "left")
    return Done()


def advance(state: LedgerState, command: Advance) -> Advanced:
    check_name("timekeeper", command.timekeeper)
    if command.elapsed_ms < 0:
        reject(f"elapsed_ms={command.elapsed_ms} must not be negative: ledger time only grows")
    before = state.now_ms
    catch_up(state, command)
    if command.timekeeper != state.timekeeper:
        # A new timekeeper's first Advance usually adds no time. It does in two cases: the ledger has never had a
        # timekeeper, or ``catch_up`` has just moved the clock. ``catch_up`` makes its jump shorter by
        # ``advance_ms_max``, to leave room for the ordinary step that is added below.
        takes_over = state.timekeeper != ""
        state.timekeeper = command.timekeeper
        if takes_over and state.now_ms == before:
            # A rate limit allows N starts in a window of time. Each Advance calls ``tick``. The window for a
            # granted start begins only at the second tick after the grant, because the time that the first two
            # steps add may have passed before the grant. This Advance adds no time, but still counts as a tick,
            # because the next step is measured from here. ``limits`` has the rates of queues and handlers, and
            # ``values`` those of each customer or the like (a handler's option ``per``).
            state.limits.tick(state.now_ms, state.sessions)
            state.values.tick(state.now_ms)
            return Advanced(state.now_ms)
    state.now_ms += min(command.elapsed_ms, state.settings.advance_ms_max)
    lose_silent(state)
    state.limits.tick(state.now_ms, state.sessions)
    state.values.tick(state.now_ms)
    state.tokens.retire(state.now_ms)
    retire(state, before)
    return Advanced(state.now_ms)
