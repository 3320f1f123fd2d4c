"""Apply never raises, whatever the bytes or the values of well-typed commands, and breaks no invariant."""

from __future__ import annotations

from typing import Any

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.submits import SubmitTimes
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.raft.ledger import commands as words
from oncekeeper.raft.ledger.answers import Answered
from oncekeeper.raft.ledger.codec import CodecError, decode_proposal, encode_proposal
from oncekeeper.raft.ledger.commands import (
    Admit,
    Advance,
    AllocateIds,
    Cancel,
    ChangeRule,
    Claim,
    Close,
    Command,
    DeleteSchedule,
    Fact,
    Fire,
    ForgetLeads,
    Heartbeat,
    Hold,
    Join,
    KeepKeys,
    Lapse,
    Launched,
    Leave,
    PauseSchedule,
    Proposal,
    PutAccess,
    PutClass,
    PutQueue,
    PutSchedule,
    Renew,
    Result,
    Revive,
    Rule,
    Settle,
    Settlement,
    StartIds,
    Timetable,
    Verdict,
)
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.lost_leads import LostMerge
from oncekeeper.raft.ledger.versions import NEWEST, is_readable
from tests.support.ledger_model import RULES, VALUES
from tests.support.searches import tries

# pytest would take names that start with Test for its own, so ``words.Testify`` is not imported by name.
# Small numbers collide with the state; the rest are the borders of what can be encoded, and beyond.
numbers = st.one_of(
    st.integers(-2, 40),
    st.sampled_from(
        [2**31, 2**32, 2**62, 2**63 - 1, 2**63, 2**64 - 1, 2**64, -(2**63), 1_048_576, 1_048_577]
    ),
)
texts = st.one_of(
    st.sampled_from(["n1", "n2", "t", "cpu", "short", ""]), st.text(max_size=5), st.just("x" * 300)
)
keys = st.one_of(st.sampled_from([b"a" * 16, b"b" * 16]), st.binary(max_size=20))
ids = st.builds(
    Ids,
    st.lists(st.tuples(numbers, numbers), max_size=4).map(tuple),
    st.lists(keys, max_size=4).map(tuple),
)
settlements = st.lists(
    st.builds(Settlement, numbers, ids, st.sampled_from(Result), numbers), max_size=3
).map(tuple)  # fmt: skip
testimonies = st.lists(st.builds(words.Testimony, numbers, ids, st.sampled_from(Fact)), max_size=3).map(tuple)
flags = st.booleans()
owners = st.sampled_from(["code", "hand", ""])
timetables = st.builds(
    Timetable,
    texts,
    texts,
    texts,
    texts,
    st.binary(max_size=4),
    numbers,
    st.sampled_from(["none", "all", "x"]),
)
rules = st.sampled_from([*RULES, ValueRule(""), ValueRule("v", starts=1), ValueRule("v", debounce_ms=5)])
few_ids = st.builds(lambda start, count: Ids(((start, count),)), st.integers(1, 14), st.integers(1, 3))


@st.composite
def admissions(draw: st.DrawFn) -> Admit:
    """An Admit whose parts have the right lengths, so that it mostly passes the checks."""
    some = draw(few_ids)
    rule = draw(rules)
    each = st.tuples(*[numbers] * len(some))
    values = b"".join(draw(st.sampled_from(VALUES)) for _ in some)
    admit = Admit(some, "h", rule, values, draw(numbers), draw(each), draw(each) if rule.debounce_ms else ())
    submits = st.tuples(*[st.builds(SubmitTimes, numbers, numbers, *[st.booleans()] * 3)] * len(some))
    return msgspec.structs.replace(admit, submits=draw(submits), expires_ms=draw(numbers))


commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(Join, texts, numbers, numbers, st.booleans(), texts),
    st.builds(Heartbeat, numbers),
    st.builds(Leave, numbers),
    st.builds(Lapse, numbers, numbers),
    st.builds(Advance, texts, numbers),
    st.builds(AllocateIds, numbers),
    st.builds(StartIds, numbers),
    st.builds(Claim, numbers, ids, numbers),
    st.builds(Claim, st.just(1), few_ids, start_within_ms=numbers, needs_permit=st.booleans()),
    st.builds(Claim, st.just(1), few_ids, after=few_ids),
    st.builds(
        Admit, ids, texts, rules, keys, numbers, st.tuples(numbers), st.lists(numbers, max_size=1).map(tuple)
    ),
    admissions(),
    st.builds(Settle, numbers, settlements),
    st.builds(words.Testify, texts, numbers, testimonies),
    st.builds(Rule, ids, st.sampled_from(Verdict), texts, texts, numbers),
    st.builds(Cancel, ids, texts),
    st.builds(Revive, ids, texts, numbers, numbers, flags),
    st.builds(Hold, ids, numbers, numbers, st.none() | numbers),
    st.builds(Renew, ids),
    st.builds(ForgetLeads, ids),
    st.builds(words.Expire, ids, numbers),
    st.builds(words.PutOffExpiry, st.lists(st.tuples(ids, numbers), max_size=2).map(tuple)),
    st.builds(words.NoteLostMerges, st.tuples(st.builds(LostMerge, keys, ids, ids))),
    st.builds(words.NoteStrays, texts, numbers, st.lists(st.tuples(texts, texts), max_size=2).map(tuple)),
    st.builds(words.DoubtRuns, numbers),
    st.builds(words.TrustRuns),
    st.builds(ChangeRule, few_ids, rules),
    st.builds(KeepKeys, st.text(), st.integers(-1, 1 << 39), st.tuples(st.text())),
    st.builds(Close, ids, st.text(max_size=5), st.text(max_size=5), st.booleans()),
    st.builds(PutQueue, texts, st.booleans(), texts),
    st.builds(PutClass, texts, texts, texts),
    st.builds(PutAccess, texts, texts, st.binary(min_size=31, max_size=33), numbers, texts),
    st.builds(PutSchedule, texts, timetables, owners, texts, numbers, st.sampled_from(["allow", "skip", ""])),
    st.builds(DeleteSchedule, texts, owners, texts),
    st.builds(PauseSchedule, texts, st.booleans(), texts, numbers),
    st.builds(Fire, texts, numbers, numbers, st.booleans(), numbers),
    st.builds(Launched, texts, numbers, numbers),
    st.builds(
        PutSchedule, st.just("t"), timetables, owners, texts, numbers, seen_index=numbers, sets_aside=flags
    ),
    st.builds(DeleteSchedule, st.just("t"), owners, texts, numbers, flags),
    st.builds(words.MoveSchedule, st.just("t"), st.just(1), st.just(1), numbers),
    st.builds(
        words.Declare, texts, texts, keys, keys, st.lists(st.tuples(texts, texts), max_size=2).map(tuple)
    ),
)
proposals = st.builds(Proposal, numbers, numbers, st.lists(commands, max_size=4).map(tuple))


PUT = PutSchedule("t", Timetable("* * * * *", "", "t", "t", b"{}"), "hand", "t", 1)


def started(version: int) -> Ledger:
    """A ledger with two sessions (1 and 2), open claims, a suspect and a schedule."""
    ledger = Ledger(1)
    raises = [words.RaiseVersion(each, ()) for each in range(2, version + 1)]
    joins = [Join(node, 1, 4000, speaks=version) for node in ("n1", "n2")]
    whole = (*raises, *joins, AllocateIds(40), PUT)
    ledger.apply_proposal(1, Proposal(7, 1, whole))
    doubt = Settlement(2, Ids(((1, 3),)), Result.DOUBT)
    ledger.apply_proposal(2, Proposal(7, 2, (Claim(1, Ids(((1, 10),), (b"a" * 16,))), Settle(1, (doubt,)))))
    return ledger


def counted(command: Command) -> int:
    match command:
        case Settle(_, parts) | words.Testify(_, _, parts):
            return sum(len(part.ids) for part in parts)
    batch: Any = getattr(command, "ids", ())
    return len(batch)


@settings(max_examples=tries(300), deadline=None)
@given(st.lists(proposals, max_size=6), st.sampled_from([1, NEWEST]))
def test_any_command_values_are_answered_and_never_raise(drawn: list[Proposal], version: int) -> None:
    ledger = started(version)
    assert (ledger.version, len(ledger.sessions)) == (version, 2)
    for index, proposal in enumerate(drawn, start=3):
        effects = ledger.apply_proposal(index, proposal)
        if not is_readable(proposal, ledger.version):
            assert len(effects.answers) == 1  # the whole proposal was passed over
            continue
        for command, answer in zip(proposal.commands, effects.answers, strict=True):
            if isinstance(answer, Answered) and not effects.repeated:
                assert sum(span.count for span in answer.spans) == counted(command)
    ledger.check_invariants()
    restored = Ledger(1)
    restored.restore(ledger.snapshot())
    assert restored.digest() == ledger.digest()


@settings(max_examples=tries(200), deadline=None)
@given(proposals)
def test_what_can_be_encoded_decodes_to_the_same(proposal: Proposal) -> None:
    try:
        payload = encode_proposal(proposal)
    except CodecError:
        return
    assert decode_proposal(payload) == proposal
