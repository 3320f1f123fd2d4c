"""Lets the cluster in memory lose what a worker reports of a step, or its node right after that."""

import threading

from oncekeeper.worker.attempts import hosts

FATES = ("lost", "the node dies before", "the node dies after")


def disturb_reports(cluster, fate):
    """``fate`` is called at the end of each step, and returns one of FATES or None. A node that dies has not
    settled the step."""
    reports = hosts[-1].step_reports
    ended = reports.ended

    def disturbed(work, position, task, result, on_done):
        chosen = fate() if work.run_keys[position].count("/") == 3 else None
        if chosen in (None, "the node dies after"):
            done = threading.Event()
            ended(work, position, task, result, done.set)
            done.wait()
        if chosen not in (None, "lost"):
            _node_of(cluster, work).die()
        on_done()

    reports.ended = disturbed


def _node_of(cluster, work):
    return next(each for each in cluster._live() if each._handed.get(work.number) is work)
