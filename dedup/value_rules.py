"""``ValueRule``: what a handler declares for each value of its arguments, such as each customer.

A handler's option ``per`` names some of its arguments, such as ``account_id``. What a task passes for these
arguments is the task's *value*. (All its arguments together are its *body*.) The task may start only with a
*permit* for its value, which the *ledger* (the replicated record of tasks) gives as the rule allows. A task may
still wait after it has got its permit, for example for a worker or a debounce. Workers, task messages and the
ledger all use this one definition of a rule. In messages it is a text:

    account_id concurrency=2 starts=10 window_ms=60000
"""

from __future__ import annotations

import re
from functools import cached_property, lru_cache
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

RULE_CHARS_MAX = 400  # of a rule's text
ALL_ARGUMENTS = "*"  # as ``per``: all arguments together make up the value
WAIT_MS_MAX = 31 * 86_400_000  # the longest debounce, and the longest window of a rate
_NAME = r"[^\W\d]\w*(?:\.\w+(?:\|\w+)*)*"  # one name in ``per``, such as order.id or x.a|b
_NAMES = re.compile(rf"\*|{_NAME}(?:,{_NAME})*")
_Count = Annotated[int, Meta(ge=0, le=1_000_000_000)]
_Time = Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)]


class ValueRule(msgspec.Struct, frozen=True, array_like=True, cache_hash=True, dict=True):
    """0 and "" mean that an option is not set."""

    per: str
    """The fields of the body that make up the value, with commas between them, or ALL_ARGUMENTS. A dot leads into
    an object or a list. "x.a|b" is the field a of x, or its field b if there is no a."""
    concurrency: _Count = 0
    """How many tasks of one value may run at the same time."""
    starts: _Count = 0
    """How many tasks of one value may start in any ``window_ms``."""
    window_ms: _Time = 0
    ordered: str = ""
    """The name of an order. The tasks of all handlers that name the same order run one at a time for each value, in
    the order of their submits. But a task that still waits for its time, or for other tasks, may be overtaken."""
    if_dead: Literal["wait", "run"] = "wait"
    """If an ordered task has failed for good: whether the later tasks of its value wait for a person, or run."""
    unique: Literal["", "waiting", "unfinished"] = ""
    """A new task is *merged* into an earlier one of its value: only the earlier one runs, for both. That happens
    while no node has claimed the earlier one for a run ("waiting"), or while it has not ended ("unfinished"). If
    the earlier one fails for good or is cancelled, the merged ones are cancelled. In some cases the new task is not
    merged, and runs: for example if the earlier one has submitted it, or if the ledger's table of task states is
    half full, so that the remaining room must be kept for claims (raft/ledger/values.py)."""
    debounce_ms: _Time = 0
    """A task waits this long after its submit, or after it became ready if that was later, as at the end of a
    delay. Until a node has claimed it for a run, a newer task of its value normally replaces it."""
    debounce_max_ms: _Time = 0
    """Each newer task begins that wait anew. But the wait ends at the latest this long after the first task began
    to wait. This must be at least ``debounce_ms``, so a debounce always has such a bound."""
    defaults: str = ""
    """The defaults of the fields that ``per`` names, as a JSON object without spaces. If a body lacks such a field,
    the default goes into the value instead. With ALL_ARGUMENTS the object has only digests of the defaults, because
    these may be long or secret. It may then also say which arguments are sets, times or decimals. Two equal sets,
    for example, may differ in their JSON, but must count as the same value (oncekeeper/message/value_forms.py)."""
    call: str = ""
    """Set if the body has the arguments in ``args`` and ``kwargs``, as with Celery's and Django's tasks
    (oncekeeper/message/calls.py). "a,b;c" says that the function takes a and b by position or name, and c only by
    name. Names that ``per`` does not need are left empty: ",b;" says that b is the second parameter."""

    @cached_property
    def merges(self) -> bool:
        """Whether one task may run in place of several that were submitted."""
        return bool(self.unique or self.debounce_ms)

    @cached_property
    def keeps_order(self) -> bool:
        """Whether the runs of one value must follow the order of the submits."""
        return bool(self.ordered or self.debounce_ms)

    @cached_property
    def takes_turns(self) -> bool:
        """Whether a task of a value starts only when the one that got its permit before it has ended."""
        return self.keeps_order or self.unique == "unfinished"

    @cached_property
    def at_once(self) -> int:
        """How many tasks of one value may run at the same time; 0: no limit. With ``unique="unfinished"``,
        ``takes_turns`` lets only one run, even if this is 0 or above 1."""
        return 1 if self.keeps_order else self.concurrency

    def is_like(self, other: ValueRule) -> bool:
        """Whether the rules agree in ``per``, ``ordered`` and ``unique``, and both or neither have a debounce.
        ``defaults`` and ``call`` are not compared, although a change of them may change a task's value.

        A permit records the rule under which it was given. After a deploy, the permit gets the new rule only if the
        two are alike and its task is not running. Otherwise it keeps the old one."""
        kinds = [(rule.per, rule.ordered, rule.unique, bool(rule.debounce_ms)) for rule in (self, other)]
        return kinds[0] == kinds[1]

    @property
    def grouping(self) -> str:
        """``per`` and ``ordered`` as one text, which the ledger notes for each ordered or debounced handler.
        Submitters that know the rule put the tasks of one value into one partition of the task log. If a deploy
        changes this text, a value's earlier tasks may be in another partition than its later ones. The nodes then
        search all partitions, to keep the order. A change of ``defaults`` or ``call`` does not show here."""
        return f"{self.per} {self.ordered}"

    @property
    def problem(self) -> str:
        """What is wrong with the rule; "" if nothing is."""
        if not _NAMES.fullmatch(self.per):
            return "per must name parameters, or fields of them"
        if self.ordered and not re.fullmatch(r"[\w.,:*-]+", self.ordered):
            return "the name of an order may have only letters, digits and _ . , : -"
        if self.ordered and (self.merges or self.concurrency):
            return "ordered tasks all run, one at a time: leave out unique, debounce and concurrency"
        if self.unique and self.debounce_ms:
            return "unique keeps the first submit, and debounce the last one: choose one of them"
        if self.debounce_ms and self.concurrency > 1:
            return "debounced tasks of one value run one at a time: leave out concurrency"
        if bool(self.starts) != bool(self.window_ms):
            return "a rate needs a number of starts and a time"
        if self.debounce_max_ms < self.debounce_ms:
            return "debounce_max must not be shorter than debounce"
        if not (self.at_once or self.starts or self.merges):
            return "per needs one of concurrency, rate, ordered, unique and debounce"
        if self.call and not re.fullmatch(r"[\w,]*;[\w,]*", self.call):
            return "call must name the function's parameters, as in a,b;c"
        if len(self.text) > RULE_CHARS_MAX:
            return f"the names and options must fit into {RULE_CHARS_MAX} characters"
        return ""

    @property
    def text(self) -> str:
        given = zip(self.__struct_fields__, msgspec.structs.astuple(self), _UNSET, strict=True)
        return self.per + "".join(f" {name}={value}" for name, value, unset in [*given][1:] if value != unset)


_UNSET = msgspec.structs.astuple(ValueRule(""))  # the default of each field, which the text leaves out


@lru_cache(maxsize=4096)
def parse_rule(text: str) -> ValueRule | None:
    """The inverse of ``ValueRule.text``. Returns None if the text is no valid rule."""
    if not 0 < len(text) <= RULE_CHARS_MAX:
        return None
    per, *options = text.split(" ")
    fields = dict(zip(ValueRule.__struct_fields__, _UNSET, strict=True))
    fields |= {name: value for name, _, value in (option.partition("=") for option in options)}
    fields["per"] = per
    try:
        rule = msgspec.convert([*fields.values()], ValueRule, strict=False)
    except msgspec.ValidationError:
        return None
    return None if len(fields) != len(_UNSET) or rule.problem else rule


def rule_in_force(declared: str, carried: str) -> str:
    """Returns the text of the rule that a task obeys. ``declared``: the rule in the handler's code; ``carried``:
    the rule that the submitter has put into the task's message. "" stands for no rule.

    During a deploy nobody knows which of the two is newer. So ``declared`` counts, unless ``carried`` is stricter.
    From the strictest down, the levels are: an order, a debounce, any other rule, no rule."""
    return declared if carried == declared or _strictness(carried) <= _strictness(declared) else carried


def _strictness(text: str) -> int:
    rule = parse_rule(text)
    return 0 if rule is None else 3 if rule.ordered else 2 if rule.debounce_ms else 1
