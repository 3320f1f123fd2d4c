"""The optional port of a container, for probes and Prometheus. It answers as ``GET /v1/health`` and
``GET /v1/metrics`` of a node, and nothing else."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from aiohttp import web

from oncekeeper.node.cluster.addresses import Address, ConfigError
from oncekeeper.node.diskless.health import Health
from oncekeeper.node.http.requests import HEALTH, reply
from oncekeeper.node.http.server import STRANGERS
from oncekeeper.raft.transport.listener import Listener

METRICS = ("/metrics", "/v1/metrics")


@asynccontextmanager
async def health_port(
    address: Address, health: Callable[[], Health], metrics: Callable[[], Awaitable[str]]
) -> AsyncIterator[None]:
    """Raises ConfigError if it cannot listen there."""

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path not in ("/", HEALTH, *METRICS) or request.method not in ("GET", "HEAD"):
            response = web.json_response(
                {"error": f"this port serves only GET {HEALTH} and /metrics"}, status=404
            )
        elif request.path in METRICS:
            response = reply(await metrics())
        else:
            # Troubles never fail the liveness probe: a kill would put the tasks of this container in doubt.
            found = health()
            is_ok = found.is_ready or request.query.get("ready", "0") in ("0", "false")
            troubles = [f"{part}: {why}" for part, why in sorted(found.troubles.items())]
            document = {"ok": is_ok, "takes_work": found.takes_work, "troubles": troubles}
            response = web.json_response(document, status=200 if is_ok else 503)
        response.force_close()
        return response

    listener = Listener(web.Server(answer, access_log=None), lambda reason: None, STRANGERS, None)
    try:
        await listener.start(address.host, address.port)
    except OSError as error:
        raise ConfigError(f"health={address}: cannot listen there: {error.strerror}", "health") from None
    try:
        yield
    finally:
        listener.close()
