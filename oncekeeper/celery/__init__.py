"""Runs the tasks of a Celery application on Oncekeeper's nodes. Only the broker and the worker are replaced.

    in every program     channel.py stores each message as a task (message.py, bindings.py, names.py, clients.py),
                         and queues.py counts and purges them
    for other messages   broadcasts.py carries remote control and events; control.py asks and replies, and
                         answers.py adds what only the cluster knows (consumers.py)
    in beat              own_beat.py sends each run under the key of beat_runs.py
    in a node's workers  application.py declares a handler for each Celery task; worker.py sends a worker's signals
                         settings.py checks the settings, and beat.py and beat_rows.py send periodic tasks
    for each task        runner.py calls Celery's tracer; sends.py, chords.py, interrupter.py and doubt.py help it
                         late_commits.py notices that a hook has failed to commit what left_writes.py has found;
                         import_watch.py tells left_writes.py when SQLAlchemy is imported, and open_sessions.py
                         what a task has changed in a transaction that an earlier one has left open
    after a task         endings.py tells the result backend of ends that no worker has seen

Importing this package teaches kombu the scheme ``oncekeeper://``. Programs need not do that: kombu has no entry
points for transports, but it loads those of serializers when it is imported, and pyproject.toml names this package
there. So this file must import nothing else of Oncekeeper or Celery.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("oncekeeper", "oncekeeper.celery.transport:CeleryTransport")

NO_SERIALIZER = (None, None, "application/x-oncekeeper")
"""What the entry point gives to kombu: no encoder, and no decoder."""
