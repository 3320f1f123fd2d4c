import pytest

from oncekeeper.runs import inline_calls
from oncekeeper.worker import inline_steps


@pytest.fixture
def no_inline_step_is_slow(monkeypatch):
    """Otherwise a stall of this process would give the step a task."""
    monkeypatch.setattr(inline_steps, "SLOW_S", 86_400)
    monkeypatch.setattr(inline_calls, "TURN_S", 86_400)
