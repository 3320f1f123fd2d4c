"""What ``oncekeeper worker`` tells the process that it starts."""

from __future__ import annotations

import msgspec


class WorkerOptions(msgspec.Struct, frozen=True, kw_only=True):
    app: str
    app_dir: str
    release: str
    queues: tuple[str, ...]
    threads: int
    cpu_workers: int
    isolated_workers: int
    async_tasks: int
    memory_bytes: int
    program: str
    drain_s: float
    replaces_app: bool
    logs_json: bool
