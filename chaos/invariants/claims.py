"""Invariants 3, 4 and 5: claims, their fences, and which node may act under them."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise

from oncekeeper.chaos.invariants.task_life import lives
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Verdict

MS = 1_000_000
WAKING_NS = 500 * MS


def claims_and_settles_are_linear(history: History) -> list[str]:
    """3 and 9: every decision is allowed in the state that the earlier decisions produced. Fences grow. Tasks in
    doubt only run again if evidence allows it."""
    wrong = []
    for life in lives(history).values():
        wrong += life.wrong
        wrong += [
            f"{id_text(life.id)}: fence {later} after {earlier}"
            for earlier, later in pairwise(life.fences)
            if later <= earlier
        ]
    return wrong


def effects_happen_under_committed_claims(history: History) -> list[str]:
    """4 and 5: a task only takes effect under a fence that was granted for it, and only once under each fence."""
    wrong = []
    granted = {(d.id, d.fence) for d in history.decisions if isinstance(d, h.Claimed)}
    seen: set[tuple[TaskId, int]] = set()
    for effect in history.effects:
        under = (effect.id, effect.fence)
        if under not in granted:
            wrong.append(
                f"{id_text(effect.id)}: an effect under fence {effect.fence}, which was never granted"
            )
        if under in seen:
            wrong.append(f"{id_text(effect.id)}: two effects under fence {effect.fence}")
        seen.add(under)
    return wrong


def starts_follow_their_claims(history: History) -> list[str]:
    """4: a handler is entered only after its claim was committed, and inside the lease of the claim's session."""
    wrong = []
    heard: dict[tuple[TaskId, int], h.Operation] = {}
    for each in sorted(history.operations, key=lambda one: one.returned_ns):
        if each.kind == "CLAIM" and each.outcome is Outcome.GRANTED and each.returned_ns:
            # A session that asks again gets the same fence again.
            heard.setdefault((each.id, each.fence), each)
    ends = _lease_ends(history)
    for start in history.starts:
        claim = heard.get((start.id, start.fence))
        if claim is None or not start.t_ns:
            continue  # the time of the grant is unknown; another checker makes sure that there was a grant
        if start.t_ns < claim.returned_ns:
            wrong.append(
                f"{id_text(start.id)}: started {(claim.returned_ns - start.t_ns) / MS:.1f} ms before "
                f"its claim under {start.fence} was answered"
            )
        if claim.lease:
            continue  # a remote worker's tasks may start after the session of their node has ended
        until = [until for t_ns, until in ends.get((claim.process, claim.session), ()) if t_ns <= start.t_ns]
        if until and _may_have_begun_ns(start.t_ns, history.faults) > max(until):
            wrong.append(
                f"{id_text(start.id)}: started {(start.t_ns - max(until)) / MS:.1f} ms after the lease of "
                f"session {claim.session} had ended"
            )
    return wrong


def _may_have_begun_ns(noted_ns: int, faults: list[h.Fault]) -> int:
    """Returns when a worker may have looked at its lease, if the handler has noted its start at this time. The
    machine can fall asleep between the two. The claim's grace makes that safe."""
    sleeps = [fault.t_ns for fault in faults if fault.name == h.ASLEEP]
    for asleep_ns, awake_ns in zip(sleeps[::2], sleeps[1::2], strict=False):
        if asleep_ns < noted_ns < awake_ns + WAKING_NS:
            return asleep_ns
    return noted_ns


def _lease_ends(history: History) -> dict[tuple[str, int], list[tuple[int, int]]]:
    ends: dict[tuple[str, int], list[tuple[int, int]]] = defaultdict(list)
    for lease in history.leases:
        ends[lease.node, lease.session].append((lease.t_ns, lease.until_ns))
    return ends


def no_effect_after_the_claim_was_lost(history: History) -> list[str]:
    """5: after a claim was lost, nothing takes effect under its fence, because its worker had been stopped
    before. Such an effect does harm only if the doubt was already resolved. Otherwise testimony or a check may
    still find the effect."""
    return [
        f"{id_text(id_)}: took effect under fence {fence} {late_ns / MS:.1f} ms after that claim was lost"
        for id_, fence, late_ns in _effects_after(history, h.Suspected)
    ]


def effects_precede_their_settles(history: History) -> list[str]:
    """5: after a claim was settled, nothing takes effect under its fence, because the handler had ended before."""
    return [
        f"{id_text(id_)}: took effect under fence {fence} {late_ns / MS:.1f} ms after that claim was settled"
        for id_, fence, late_ns in _effects_after(history, h.Settled)
    ]


def leases_end_before_their_sessions_lapse(history: History) -> list[str]:
    """4: when the ledger lapses a session, its node has already stopped starting tasks, by the node's own clock."""
    stops: dict[int, list[h.Lease]] = defaultdict(list)
    for lease in history.leases:
        stops[lease.session].append(lease)
    wrong = []
    for each in history.sessions:
        if each.why in ("lapsed", "absent") and each.t_ns:
            told = [lease.stops_ns for lease in stops[each.session] if lease.t_ns <= each.t_ns]
            left_ns = max(told, default=0) - each.t_ns
            if left_ns > 0:
                text = f"session {each.session} of {each.node} lapsed {left_ns / MS:.1f} ms before its lease ended"
                wrong.append(text)
    return wrong


def zombies(history: History) -> list[tuple[TaskId, int, int]]:
    """Returns (id, fence, how late in ns) for every effect that came after a resolution had closed its claim."""
    return _effects_after(history, h.Ruled)


def _effects_after(
    history: History, kind: type[h.Suspected] | type[h.Ruled] | type[h.Settled]
) -> list[tuple[TaskId, int, int]]:
    since: dict[tuple[TaskId, int], int] = {}
    for each in history.decisions:
        if isinstance(each, kind) and each.t_ns and getattr(each, "verdict", None) is not Verdict.HELD:
            since.setdefault((each.id, each.fence), each.t_ns)
    return [
        (effect.id, effect.fence, effect.t_ns - since[effect.id, effect.fence])
        for effect in history.effects
        if effect.t_ns and effect.t_ns > since.get((effect.id, effect.fence), effect.t_ns)
    ]


def old_fences_are_rejected(history: History) -> list[str]:
    """5: the ledger accepts a settlement only with the fence of the open claim, or of the lost claim of a task
    in doubt."""
    wrong = []
    highest: dict[TaskId, int] = {}
    for each in history.decisions:
        if isinstance(each, h.Claimed):
            highest[each.id] = max(highest.get(each.id, 0), each.fence)
        elif isinstance(each, h.Settled) and each.fence < highest.get(each.id, 0):
            wrong.append(
                f"{id_text(each.id)}: at index {each.index} a settle under fence {each.fence} was taken, "
                f"after fence {highest[each.id]} was granted"
            )
    return wrong
