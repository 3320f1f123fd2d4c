"""Runs the same cases on Celery's worker with two brokers, and compares them.

application.py   a Celery application that writes down each signal and hook, with the process that got it
observer.py      starts workers, sends tasks, listens to events, and collects all that a case has caused
endings.py       cases: the ways in which a task can end
commands.py      cases: remote control, the worker's options, and its shutdown
scenes.py        the fixed scenes. Each is one command line of a worker, and the cases that share this worker.
                 tests/cluster/test_celery_differential.py compares them
drawn/           cases that are drawn from seeds, with load, on each version, pool and kind of cluster
__main__.py      runs a series of those
"""
