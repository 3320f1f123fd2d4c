"""Among many containers few rows are announced, and every node still reads each row soon."""

from __future__ import annotations

import asyncio
import random

import pytest

from oncekeeper.raft.stored.news import WINDOW_S_MAX, News


class Timers:
    """Stands for the event loop, in virtual time."""

    def __init__(self):
        self.now = 0.0
        self._calls = []

    def call_later(self, wait_s, call, *arguments):
        self._calls.append((self.now + wait_s, lambda: call(*arguments)))

    def run_until(self, end_s):
        while self._calls and (first := min(self._calls, key=lambda each: each[0]))[0] <= end_s:
            self._calls.remove(first)
            self.now = first[0]
            first[1]()
        self.now = end_s


@pytest.mark.parametrize(("count", "share"), [(3, 1.0), (30, 0.2)])
def test_each_row_is_read_within_two_windows_whoever_has_announced_it(monkeypatch, count, share):
    timers = Timers()
    draw = random.Random(count)
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: timers)
    reads = [[] for _ in range(count)]

    def reader(at):
        def read():
            nodes[at].read_s = timers.now
            reads[at].append(timers.now)

        return read

    nodes = [News(lambda: timers.now, reader(at)) for at in range(count)]
    for node in nodes:
        node.nodes = count
    written = []
    announced = 0
    for number in range(400):
        timers.run_until(timers.now + (2.0 if number % 50 == 0 else draw.expovariate(100)))
        written.append(timers.now)
        if draw.choice(nodes).must_announce:
            announced += 1
            for node in nodes:
                node.announced()
                node.found()
    timers.run_until(timers.now + 5)
    assert announced <= share * len(written)
    for times in reads:
        assert all(any(at <= read < at + 2 * WINDOW_S_MAX for read in times) for at in written)
