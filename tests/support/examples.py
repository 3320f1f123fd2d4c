"""Which tests take the examples of each page of the manual, and how many blocks of code each takes.

Blocks that are marked ``text`` are drawings or output, and are not counted. The tests run the examples word for
word, with their own addresses and folders. These are only compared with the code, and not run:

- what needs systemd, Docker, Kubernetes or nginx, and the settings for an OpenID Connect provider;
- commands that build or install (``make``, ``pip``), and benchmarks, which take minutes.

The Python of other-languages.md and fastapi.md is compared with the programs in examples/, which other tests run.
"""

GUIDES = "unit/test_examples_of_guides.py"
COMPARED = "unit/test_examples_not_run.py"
COMMANDS = "cluster/test_commands_of_pages.py"
ONE_MACHINE = "cluster/test_procedures_of_one_machine.py"
PROCEDURES = "cluster/test_procedures.py"
POSTGRES = "cluster/test_postgres_procedures.py"
SHOP = "cluster/test_example_shop.py"
RECOVERY = "cluster/test_recovery.py"

TESTED_BY: dict[str, dict[str, int]] = {
    "README.md": {COMMANDS: 3},
    "start/django-tasks.md": {"cluster/test_django_tasks.py": 2},
    "start/django.md": {"cluster/test_django_page.py": 7},
    "start/fastapi.md": {COMMANDS: 2, SHOP: 4},
    "start/flask.md": {"cluster/test_flask_page.py": 3},
    "start/from-celery.md": {
        "cluster/test_celery_django.py": 4,
        "unit/oncekeeper/test_celery_values.py": 1,
        "unit/oncekeeper/test_coming_from_celery.py": 1,
    },
    "start/tutorial.md": {COMMANDS: 16},
    "guides/checks.md": {GUIDES: 5},
    "guides/delays.md": {GUIDES: 3, COMMANDS: 1},
    "guides/flow.md": {GUIDES: 2, COMMANDS: 1},
    "guides/guarantees.md": {GUIDES: 1},
    "guides/handlers.md": {GUIDES: 5},
    "guides/other-languages.md": {COMPARED: 3},
    "guides/per-customer.md": {GUIDES: 4},
    "guides/schedules.md": {GUIDES: 3, COMMANDS: 1},
    "guides/testing.md": {"unit/chaos/test_pytest_plugin.py": 5, SHOP: 2},
    "guides/together.md": {GUIDES: 8, COMMANDS: 1},
    "guides/transactions.md": {GUIDES: 1, SHOP: 1},
    "guides/workflows.md": {"unit/test_examples_of_workflows.py": 11, COMMANDS: 2},
    "guides/workers.md": {GUIDES: 4, "unit/oncekeeper/test_sentry.py": 1},
    "operate/backup.md": {ONE_MACHINE: 3, RECOVERY: 2, COMPARED: 1},
    "operate/cluster.md": {ONE_MACHINE: 2, RECOVERY: 3},
    "operate/console.md": {COMMANDS: 3, COMPARED: 4},
    "operate/encryption.md": {ONE_MACHINE: 2},
    "operate/history.md": {POSTGRES: 3},
    "operate/kafka.md": {"kafka/test_kafka_procedures.py": 11},
    "operate/monitoring.md": {COMMANDS: 2},
    "operate/new-code.md": {ONE_MACHINE: 4},
    "operate/postgresql.md": {POSTGRES: 1},
    "operate/production.md": {"cluster/test_production_page.py": 10, "cluster/test_run_command.py": 3},
    "operate/releases.md": {POSTGRES: 1},
    "operate/remote-workers.md": {COMMANDS: 4},
    "operate/runbook.md": {COMMANDS: 1},
    "operate/security.md": {COMMANDS: 2, PROCEDURES: 2},
    "operate/services.md": {PROCEDURES: 1, COMMANDS: 2, COMPARED: 4, "contract/test_deploy.py": 2},
    "operate/sizing.md": {COMMANDS: 1, COMPARED: 1},
    "operate/staging.md": {"cluster/test_diskless_restore.py": 1},
    "reference/cli.md": {COMMANDS: 1},
    "reference/diskless.md": {"cluster/test_run_command.py": 1},
    "reference/outbox.md": {"contract/test_outbox.py": 1},
    "reference/performance.md": {COMPARED: 1},
    "reference/task-message.md": {COMMANDS: 3},
    "internals/fault-suite.md": {COMMANDS: 3},
    "internals/invariants.md": {COMMANDS: 1},
    "internals/simulation.md": {COMMANDS: 1},
}
