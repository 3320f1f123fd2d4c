"""Lets a turn call the steps with ``inline=True`` that its run starts, one after the other.

Each page has the result of one step and the start of the next. So a step costs one commit, and all that led to it
is stored before it is called. The turn's own task stands in for that of the step: if it is lost, its next attempt
finds the step open, and submits a task for it.
"""

from __future__ import annotations

import time
from typing import Final

from msgspec.structs import replace

from oncekeeper.context import CurrentTask, InlineCaller
from oncekeeper.dedup.ids import keyed_id
from oncekeeper.host.loop_signal import LoopSignal
from oncekeeper.runs import entries as e
from oncekeeper.runs.run_engine import RunEngine
from oncekeeper.runs.run_turn import CallEnded, InlineCall, RunTurn

TURN_S: Final = 1.0
"""A turn that is older gives the next step a task. So a paused queue and a worker that stops get their say."""
FEW_CALLS: Final = 50
FEW_CALLS_S: Final = 10.0
"""A turn with fewer calls goes on for so long. Its worker is busy, and tasks would only add to that."""


async def carry_out(
    turn: RunTurn, task: CurrentTask, engine: RunEngine, caller: InlineCaller | None
) -> e.RunState:
    """Returns the state of the run. ``task``: that of the turn. Without ``caller``, all steps get tasks."""
    began_s = time.monotonic()
    calls = 0
    is_over = False

    def may_call(called: e.Called) -> bool:
        is_late = time.monotonic() - began_s > (FEW_CALLS_S if calls < FEW_CALLS else TURN_S)
        if caller is None or called.queue != task.queue or is_late or is_over:
            return False
        return caller.takes(called.handler, called.queue)

    turn.may_call = may_call
    try:
        while True:
            done = LoopSignal()
            turn.on_done = done.set
            engine.take(turn)
            await done.wait()
            if turn.error is not None:
                raise turn.error
            if caller is None or (call := turn.to_call) is None:
                assert turn.state is not None
                return turn.state
            calls += 1
            end = await caller.call(task, _as_task(call, task), bytes(call.called.body))
            event = CallEnded(call.called.serial, end)
            turn = replace(turn, birth=call.birth, event=event, attempt=1, step=None, to_call=None)
    finally:
        is_over = True  # the engine may serve a cancelled turn later, and nobody would make its call


def _as_task(call: InlineCall, turn: CurrentTask) -> CurrentTask:
    """It has the id that the step's task would have, so an idempotency key that is made of it holds for both."""
    called = call.called
    return CurrentTask(
        keyed_id(called.queue, call.key),
        called.handler,
        turn.fence,
        queue=called.queue,
        ttr_ms=called.ttr_ms,
        traceparent=call.traceparent,
        claimed_ms=turn.claimed_ms,
        run_key=call.key,
    )
