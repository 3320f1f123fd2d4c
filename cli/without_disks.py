"""Says what to do instead of a command that has no meaning for containers without disks."""

from __future__ import annotations

_RUN = "`oncekeeper run MODULE:APP`"
_URL = "Programs need only the database's URL, in ONCEKEEPER_CLUSTER"
_BACKUP = "The database has everything: back it up and restore it with your provider's tools, or with pg_dump"
_INSTEAD = {
    "backup": _BACKUP,
    "certs": "Containers talk only to the database. For TLS, add sslmode=verify-full to its URL",
    "cluster env": _URL,
    "cluster recover": "If the database went back to an earlier time, use `oncekeeper database recover`",
    "cluster": f"Let your platform start, stop and replace containers with {_RUN}. `oncekeeper nodes` lists them",
    "config": "A container takes its settings from flags and variables: see `oncekeeper run --help`",
    "deploy": "Let your platform replace the containers with ones that have the new code",
    "dev": f"Use {_RUN}, or give `dev` a cluster of its own with --dir oncekeeper-data",
    "keys": "Make keys with `oncekeeper keys new FILE`, and name their place in ONCEKEEPER_ENCRYPTION_KEYS, for "
    "containers and programs",
    "logs": "Your platform has the output of the containers. For one task: oncekeeper task show ID",
    "metrics": "Start the containers with --health PORT, and let Prometheus scrape /metrics there, as "
    "deploy/prometheus/containers.yml does",
    "token": _URL,
}


class NeedsNodes(Exception):
    """The command was given the URL of a database, and is only for nodes with disks."""


def refusal_of(arguments: list[str]) -> str:
    words = [each for each in arguments if not each.startswith("-")]
    more = f"To add a container, start one more with {_RUN}. To remove one, stop it"
    instead = _INSTEAD.get(" ".join(words[:2])) or _INSTEAD.get(words[0], more)
    return f"this command is for nodes with disks, and this cluster is all in PostgreSQL. {instead}"
