"""Lets a seed decide all that happens to workflows in memory. Otherwise real clocks and random ids would, too."""

import os
import random
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from oncekeeper.runs import function_thread, inline_calls, item_sender
from oncekeeper.worker import inline_steps

REAL_TIMES = {
    function_thread: ["STUCK_S"],
    inline_calls: ["TURN_S", "FEW_CALLS_S"],
    inline_steps: ["SLOW_S", "REST_S"],
    item_sender: ["STALL_S", "_POSITION_S"],
}
"""The spans that a worker measures on the machine's clock. On a busy machine, any of them could run out."""


@contextmanager
def fixed_course(seed):
    with ExitStack() as patches:
        patches.enter_context(patch.object(os, "urandom", random.Random(f"{seed} bytes").randbytes))
        for module, names in REAL_TIMES.items():
            patches.enter_context(patch.multiple(module, **dict.fromkeys(names, 86_400)))
        yield
