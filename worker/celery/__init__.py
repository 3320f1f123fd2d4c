"""Lets Celery's own worker take tasks from a cluster. docs/internals/celery.md explains how.

in the main process   steps.py starts the companion (link.py); feed.py gives its tasks to Celery as messages;
                      delivery.py follows each of them to its end; pool_size.py says how many may run;
                      queue_changes.py refuses a queue that the cluster would refuse
in the pool           pool_side.py runs each task inside of an attempt
"""
