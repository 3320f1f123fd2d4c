"""A node that stops while its log is away still has timers that repeat failed reads."""

from unittest.mock import Mock

from oncekeeper.node.effects.log_access import _Handle


async def test_a_read_that_is_repeated_after_the_log_was_closed_is_dropped():
    calls = Mock()
    handle = _Handle("log", calls.open)
    handle.close()
    handle.ask(calls.work, calls.answer, calls.failed)
    assert calls.mock_calls == []
