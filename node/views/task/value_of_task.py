"""Says which value a task has (``per``), what it waits for there, and whether it holds back other tasks (no I/O).

It asks the ledger only about this one value, so it is quick for any number of values and tasks.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import islice, takewhile
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from oncekeeper.declarations.limits import rate_text
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.dedup.value_rules import ALL_ARGUMENTS, ValueRule, parse_rule, rule_in_force
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.value_keys import value_keys, values_of
from oncekeeper.node.coordinator.waiting.former_turns import former_holder
from oncekeeper.node.views.task.state import PENDING, debounced_until, ledger_state
from oncekeeper.raft.ledger.ledger import Ledger, TaskState
from oncekeeper.raft.ledger.permit import Permit
from oncekeeper.raft.ledger.value_table import VALUES_SINCE
from oncekeeper.text.cutting import cut
from oncekeeper.text.words import counted, span_text
from oncekeeper.worker.messages import HandlerInfo

VALUE_CHARS_MAX = 60
SEARCHED_CHARS_MAX = 200
BEHIND_MAX = 5
STARTS_SEARCHED_MAX = 20_000
"""The ledger keeps the starts of all values together, so the time of one value's start must be searched."""


class ShownValue(msgspec.Struct, frozen=True):
    """What the rule of a task's handler (`per`, `unique`) means for the task now."""

    text: Annotated[str, Meta(description="such as account_id=7; long values are cut")]
    behind: Annotated[tuple[str, ...], Meta(description="some of the tasks that it waits behind")] = ()
    waits: Annotated[str, Meta(description="a sentence, if its value keeps it from starting")] = ""
    holds: Annotated[str, Meta(description="a sentence, if it keeps later tasks from starting")] = ""
    search: Annotated[
        str, Meta(description="the `text` with which /v1/tasks finds the tasks of this value")
    ] = ""


class PausedTask(NamedTuple):
    id: TaskId
    queue: str


def value_text(rule: ValueRule, body: bytes) -> str:
    """Returns a value for people. It is JSON, so a user's text stands in quotes and has no line breaks."""
    if rule.per == ALL_ARGUMENTS:
        return "these arguments"
    named = zip(_names(rule), values_of(rule, body), strict=False)
    return ", ".join(f"{name}={_shown(value)}" for name, value in named)


def value_search(rule: ValueRule, body: bytes) -> str:
    """Returns the words that find the tasks with this value (node/views/search/search_terms.py); "" if there are
    none."""
    if rule.per == ALL_ARGUMENTS:
        return ""
    words = []
    for name, tagged in zip(_names(rule), values_of(rule, body), strict=False):
        value = _untagged(tagged)
        if not isinstance(value, str | int) or not 0 < len(str(value)) <= SEARCHED_CHARS_MAX:
            return ""
        text = str(value).lower()
        if isinstance(value, str):
            text = '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"'
        # A call may have its arguments by position, and a value with its type is inside of an object.
        words.append(text if rule.call or value is not tagged else f".{name}:{text}")
    return " ".join(words)


def rule_text(per: str) -> str | None:
    """Returns a handler's rule for people; None if it has none."""
    if (rule := parse_rule(per)) is None:
        return None
    options = (
        rule.ordered and "in order" + ", also after a dead letter" * (rule.if_dead == "run"),
        rule.concurrency and f"concurrency {rule.concurrency:,}",
        rule.starts and f"rate {rate_text(rule.starts, rule.window_ms)}",
        rule.unique and f"only one {rule.unique}",
        rule.debounce_ms
        and f"debounce {span_text(rule.debounce_ms)} (at most {span_text(rule.debounce_max_ms)})",
    )
    each = "equal arguments" if rule.per == ALL_ARGUMENTS else f"each {' and '.join(_names(rule))}"
    return f"for {each}: {', '.join(option for option in options if option)}"


def _names(rule: ValueRule) -> list[str]:
    """Leaves out the other spellings of a field."""
    return re.sub(r"\|\w+", "", rule.per).split(",")


def _untagged(value: object) -> object:
    """See ``keep_types``."""
    return value.get("value") if isinstance(value, dict) and "$type" in value else value


def _shown(tagged: object) -> str:
    value = _untagged(tagged)
    text = msgspec.json.encode(cut(value, VALUE_CHARS_MAX) if isinstance(value, str) else value).decode()
    text = text if isinstance(value, str) else cut(text, VALUE_CHARS_MAX)
    # The console takes text between backticks for a command.
    return "".join(char if char.isprintable() and char != "`" else f"\\u{ord(char):04x}" for char in text)


def value_of(
    ledger: Ledger,
    batch: TaskBatch,
    handlers: Mapping[str, HandlerInfo],
    is_ready: bool,
    wall_ms: int,
    paused: PausedTask | None,
) -> ShownValue | None:
    """Returns None if the task has no rule. ``batch``: its message. ``is_ready``: it waits for no time and no
    earlier task. ``paused``: a task without a permit that stands before it in its line."""
    (task_id,) = batch.ids
    permit = ledger.values.permits.get(task_id)
    info = handlers.get(batch.handler)
    declared = "" if info is None else info.per
    rule = permit.rule if permit is not None else parse_rule(rule_in_force(declared, batch.per))
    if rule is None:
        return None
    text = value_text(rule, batch.bodies[0])
    shown = partial(ShownValue, text, search=value_search(rule, batch.bodies[0]))
    now = ledger.describe(task_id)
    holds = _holds(permit, now, text) if permit is not None else ""
    # A task with a permit may wait for its limits in the store of delayed tasks.
    is_ready |= permit is not None and now.state in ("new", "waiting") and now.due_ms <= ledger.now_ms
    if debounced_until(permit) > wall_ms:
        return shown(waits=f"It is debounced: another submit for {text} would replace it.")
    if not is_ready:
        return shown(holds=holds)
    if ledger.version < VALUES_SINCE:
        finish = "It waits until the cluster's upgrade is finished: oncekeeper cluster upgrade --finish"
        return shown(waits=finish)
    key = permit.key if permit is not None else value_keys(rule, batch.handler, batch.bodies)[0]
    if permit is None and (former := former_holder(ledger.values, handlers, batch.handler, batch.bodies[0])):
        # A deploy has changed the rule, and a task still has the value's turn under the former one.
        return shown((id_text(former.id),), _behind_turn(ledger, former, text, wall_ms), holds)
    if paused := paused or _paused_holder(ledger, rule, key, batch.queue):
        first = id_text(paused.id)
        cause = f"It waits behind task {first} for {text}, whose queue {paused.queue} is paused."
        return shown((first,), f"{cause} It goes on after `oncekeeper queue resume {paused.queue}`.", holds)
    behind, waits = _in_the_way(ledger, rule, key, permit, text, wall_ms)
    return shown(tuple(id_text(each.id) for each in behind), waits, holds)


def _paused_holder(ledger: Ledger, rule: ValueRule, key: bytes, own_queue: str) -> PausedTask | None:
    """Returns the task that has an ordered value's turn, if it waits in another queue, which is paused."""
    for permit in ledger.values.holders(key) if rule.ordered else ():
        queue = ledger.values.unclaimed_queues.get(permit.id, own_queue)
        if queue != own_queue and ledger.paused(queue) and ledger_state(ledger, permit.id) in PENDING:
            return PausedTask(permit.id, queue)
    return None


def _in_the_way(
    ledger: Ledger, rule: ValueRule, key: bytes, own: Permit | None, text: str, wall_ms: int
) -> tuple[list[Permit], str]:
    """A task without a permit waits for all that have one. A task with a permit waits only for running ones,
    or with debounce for the earlier ones."""
    values = ledger.values
    others: Iterable[Permit] = takewhile(lambda each: each is not own, values.holders(key))
    if own is not None and not rule.debounce_ms:
        others = (each for each in values.holders(key) if each.is_running)
    behind = list(islice(others, BEHIND_MAX))
    is_held = not values.free(key, rule) if own is None else bool(values.wait_ms(own))
    if not is_held:
        return [], ""
    if behind and (rule.ordered or rule.debounce_ms):
        return behind, _behind_turn(ledger, behind[0], text, wall_ms)
    if rule.starts and values.starts.of(key) >= rule.starts:
        wait_ms = _next_start_in_ms(ledger, rule, key)
        until = f"allows the next start in about {span_text(wait_ms)}" if wait_ms else "is used up"
        return [], f"It waits for the rate {rate_text(rule.starts, rule.window_ms)} of {text}, which {until}."
    if not behind:
        return [], "It waits because the ledger has no room for more values."
    limit = f"may have {counted(rule.at_once, 'running task')}" if rule.at_once else "has earlier tasks"
    return behind, f"It waits behind task {id_text(behind[0].id)}, because {text} {limit}."


def _behind_turn(ledger: Ledger, first: Permit, text: str, wall_ms: int) -> str:
    """Says that a task waits behind the one that has the turn of the value ``text``, and what a person can do."""
    now = ledger.describe(first.id)
    does = doing(now, ledger.time_at(wall_ms))
    sentence = f"It waits behind task {id_text(first.id)} for {text}, which {does}."
    return f"{sentence} {_remedy(first.id, now)}".strip()


def _next_start_in_ms(ledger: Ledger, rule: ValueRule, key: bytes) -> int:
    """Returns how long the value's rate stays used up; 0 if there are too many starts to find that out."""
    starts = ledger.values.starts
    if starts.total > STARTS_SEARCHED_MAX:
        return 0
    left_ms: list[int] = []  # for each start of the value, as in ``RecentStarts.tick``
    for group in starts.groups():
        since_ms = group.at_ms if group.steps == 2 else ledger.now_ms
        left_ms += [since_ms + group.window_ms + group.within_ms - ledger.now_ms] * group.keys.count(key)
    return max(1, sorted(left_ms)[-rule.starts])


def doing(now: TaskState, ledger_ms: int) -> str:
    """Returns what a task with a permit does, in the words that follow "it"."""
    if now.why == "retry" and now.due_ms > ledger_ms:
        return f"has failed, and is tried again in {span_text(now.due_ms - ledger_ms)}"
    states = {"claimed": "is running", "dead": "is a dead letter", "suspect": "is in doubt"}
    return states.get(now.state, "has not started")


def _remedy(task_id: TaskId, now: TaskState) -> str:
    name = id_text(task_id)
    if now.state == "dead":
        return f"It goes on after `oncekeeper task retry {name}`, or `oncekeeper task close {name}`."
    command = f"oncekeeper in-doubt resolve {name} --executed --reason TEXT"
    return f"It goes on after `{command}`, or `--not-executed`." if now.held_by else ""


def _holds(permit: Permit, now: TaskState, text: str) -> str:
    if now.state == "dead":
        return f"It holds back all later tasks for {text}, until it is retried or closed."
    if now.state != "suspect" and now.why != "retry":
        return ""
    if permit.rule.ordered or permit.rule.debounce_ms:
        return f"It holds back all later tasks for {text}."
    return f"Later submits for {text} are merged into it, until it has ended." if permit.is_open else ""
