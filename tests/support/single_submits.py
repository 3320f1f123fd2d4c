"""A program whose threads submit single tasks until its standard input ends. It also runs with the last release.

``python single_submits.py DIRECTORY KIND...`` submits one task of each kind at the same moment, again and again.
It prints lines as tests/support/real_submit.py does. Only a task with a key is also printed before its submit.
"""

import itertools
import json
import os
import select
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from oncekeeper import Client
from oncekeeper.dedup.ids import id_text, keyed_id

PAUSE_S = 0.04
DELAY_S = 0.5


def count_confirmations(confirmed):
    from oncekeeper.storing.writer_link import WriterLink

    def store(link, submits, real=WriterLink.store):
        answers = real(link, submits)
        confirmed.extend(answer for answer in answers if answer is None or answer >= 0)
        return answers

    WriterLink.store = store


def main(directory, *kinds):
    client = Client(directory)
    confirmed = []
    names = itertools.count()
    with suppress(ImportError):  # the last release has no shared writer
        count_confirmations(confirmed)

    def tell(task_id, **more):
        told = {"handler": "once", "ids": [task_id], "by_writer": len(confirmed), **more}
        os.write(1, json.dumps(told).encode() + b"\n")

    def submit(thread, kind, before):
        name = f"{os.getpid()}-{next(names)}"
        options = {}
        more = {}
        if kind == "key":  # all programs submit the same keys at about the same time
            name = options["key"] = f"{thread}-{int(time.time() / PAUSE_S)}"
            tell(id_text(keyed_id("default", name)), acknowledged=False)
        elif kind == "delay":
            now_s = time.clock_gettime(time.CLOCK_BOOTTIME) - 0.002  # the sink's clock; due times are rounded
            options = {"delay": DELAY_S}
            more = {"due_s": now_s + DELAY_S}
        elif kind == "after" and before is not None:
            options = {"after": before}
            more = {"after": before.id}
        handle = client.submit("real.once", {"name": name}, queue="default", **options)
        tell(handle.id, acknowledged=True, kind=kind, was_new=handle.was_new, **more)
        return handle

    handles = [None]
    with ThreadPoolExecutor(len(kinds)) as pool:
        while not select.select([sys.stdin], [], [], PAUSE_S)[0]:
            handles = list(pool.map(submit, itertools.count(), kinds, itertools.repeat(handles[0])))


if __name__ == "__main__":
    main(*sys.argv[1:])
