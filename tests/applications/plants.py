"""Bugs in the outbox and in workers, which the simulator does not run. They show that the drawn applications find
them."""

from __future__ import annotations

import os
from contextlib import ExitStack

from oncekeeper.chaos.simulation.mutants.plant import edit, replaced
from oncekeeper.raised import error_rule
from oncekeeper.raised.reading import chain
from oncekeeper.sql import outbox_rows
from oncekeeper.submits import value_order
from oncekeeper.worker import handlers
from tests.applications.witness import NODE_VARIABLE, WORKER_VARIABLE


def _is_listed_as_unsafe(error: BaseException) -> bool:
    """Knows the errors of sockets, and a gateway's status where requests and httpx keep it."""
    return any(
        isinstance(each, TimeoutError | ConnectionResetError)
        or getattr(getattr(each, "response", None), "status_code", 0) in (502, 503, 504)
        for each in chain(error)
    )


PLANTS = {
    "submit-passes-own-rows": edit(value_order, "ordered_values", "rule.keeps_order", "False"),
    "row-without-its-rule": edit(outbox_rows, "_task_of", "check_per(extended.per)", '""'),
    "strict-ignores-errors": edit(error_rule.ErrorRule, "__init__", "if strict else", "if False else"),
    # The node learns from the worker how long a check's "no" does not count.
    "no-wait-after-a-crash": edit(handlers, "calls_of", "queues=queues,", "absent_ms=0, queues=queues,"),
    "list-of-unsafe-errors": lambda: replaced(error_rule, "is_unanswered", _is_listed_as_unsafe),
}
_planted = ExitStack()


def plant(name: str) -> None:
    """Puts the bug into this process for good, if it is a worker."""
    if NODE_VARIABLE in os.environ or WORKER_VARIABLE in os.environ:
        _planted.enter_context(PLANTS[name]())
