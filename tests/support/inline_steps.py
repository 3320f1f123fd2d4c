"""Lets the cluster in memory call inline steps as a worker does. By itself, it gives every step a task."""

from contextvars import copy_context

from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.handlers import calls_of_app
from oncekeeper.worker.inline_steps import InlineSteps


class _Caller:
    def __init__(self, steps, around):
        self.takes = steps.takes
        self._steps = steps
        self._around = around
        self.calls = 0

    async def call(self, turn, step, body):
        self._around(turn)
        self.calls += 1
        end = await self._steps.call(turn, step, body)
        self._around(turn)
        return end


def call_inline(app, around=lambda turn: None):
    """``around`` gets the turn's task before and after each call, and may raise WorkerDied."""
    steps = InlineSteps(
        hosts[-1], app, calls_of_app(app), copy_context(), lambda turn: None, has_threads=True
    )
    hosts[-1].inline = _Caller(steps, around)
    return hosts[-1].inline
