"""A remote worker's log never blocks."""

import logging
import os

from oncekeeper.node.agent import log_writer


def test_lines_that_nobody_reads_are_dropped_and_counted(monkeypatch):
    monkeypatch.setattr(log_writer, "WAITING_BYTES_MAX", 100_000)
    reading, writing = os.pipe()
    with open(reading) as pipe, open(writing, "w"):
        writer = log_writer.LogWriter(writing)
        for _ in range(2000):
            writer.handle(logging.makeLogRecord({"msg": "x" * 1000}))
        told = 0
        while told < 2000:
            line = pipe.readline()
            told += 1 if line.startswith("x") else int(line.split()[0])
    assert (told, line.partition(" ")[2]) == (2000, "lines were dropped: the log was not read\n")
