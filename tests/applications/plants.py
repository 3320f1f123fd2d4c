"""Bugs in the outbox, which the simulator does not run. They show that the drawn applications find them."""

from __future__ import annotations

import os
from contextlib import ExitStack

from oncekeeper.chaos.simulation.mutants.plant import edit
from oncekeeper.sql import outbox_rows
from oncekeeper.submits import value_order
from tests.applications.witness import NODE_VARIABLE

PLANTS = {
    "submit-passes-own-rows": edit(value_order, "_ordered_values", "rule.keeps_order", "False"),
    "row-without-its-rule": edit(outbox_rows, "_task_of", "check_per(extended.per)", '""'),
}
_planted = ExitStack()


def plant(name: str) -> None:
    """Puts the bug into this process for good, if it is a node's worker."""
    if NODE_VARIABLE in os.environ:
        _planted.enter_context(PLANTS[name]())
