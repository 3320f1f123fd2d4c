"""Tells the answers of a proxy or load balancer from those of a node, and says what probably caused them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from oncekeeper.errors import Refused
from oncekeeper.host import fork_safety

OF_BALANCER = ". If a balancer ends TLS, name its authority there, or none for a public one"
_CAUSES = {
    413: "it limits the size of requests (in nginx: client_max_body_size)",
    502: "it cannot reach a node, or has lost it. Nodes with certificates need https:// and TLS 1.3 (in nginx: "
    "proxy_ssl_protocols TLSv1.3)",
    503: "it has no node that is ready, or has lost it. Nodes with certificates need https:// and TLS 1.3",
    504: "it has not waited for the node's answer",
}


def is_of_node(refusal: Mapping[str, Any]) -> bool:
    """Whether a node has written this answer, whose status is 400 or more."""
    return {"error", "field"} <= refusal.keys()


def is_over_limit(error: BaseException) -> bool:
    """Whether a proxy has refused a request because of its size."""
    return isinstance(error, Refused) and error.status == 413 and not is_of_node(error.answer)


def proxy_text(status: int) -> str:
    text = f"a proxy or another server, and no node, answers with HTTP {status}"
    return f"{text}: {_CAUSES[status]}" if status in _CAUSES else text


def tls_advice(error: Exception) -> str:
    """Returns the likely cause of an SSLError in a handshake."""
    reason = getattr(error, "reason", None) or ""
    if "CERTIFICATE_REQUIRED" in reason:
        return "a proxy wants a client certificate, and Oncekeeper has only tokens"
    if "ALERT" in reason or reason == "UNSUPPORTED_PROTOCOL":
        return "it refuses our TLS: a balancer must speak TLS 1.2 or 1.3, and serve this host name"
    return "does it speak http:// and not https://?"


def unused_proxy(address: str, has_tls: bool) -> str:
    """Returns a sentence if the environment names a proxy for this HOST:PORT; otherwise ""."""
    if address.startswith(("127.", "localhost:", "[::1]")):
        return ""
    with fork_safety.importing():  # not at the top: it is slow to import
        from urllib.request import getproxies_environment, proxy_bypass

    schemes = getproxies_environment().keys() & {"https" if has_tls else "http", "all"}
    if not schemes or proxy_bypass(address):
        return ""
    name = f"{max(schemes).upper()}_PROXY"
    return (
        f"{name} is not used: Oncekeeper connects directly, so {address} must be reachable without that proxy"
    )
