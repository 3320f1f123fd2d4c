"""Decides whether a remote worker may take part, and what the ledger shall know of it."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from oncekeeper.declarations.limits import whole
from oncekeeper.errors import InvalidTask
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.envelope import PRIORITY_MAX
from oncekeeper.message.validation import check_options
from oncekeeper.node.remote.catalog import decode_handlers, encode_code
from oncekeeper.node.views.task.served_queues import unknown_queue, with_implied
from oncekeeper.raft.ledger.code_versions import CODE_BYTES_MAX
from oncekeeper.raft.ledger.commands import Enlist
from oncekeeper.raft.ledger.leases import QUEUES_MAX
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.text.cutting import quoted
from oncekeeper.worker.messages import HandlerInfo
from oncekeeper.worker.remote_messages import OLDEST_PROTOCOL, PROTOCOL, Enlistment, Greeting

HOST_CHARS_MAX = 63
_UNSHOWN = re.compile(r"[^A-Za-z0-9._+-]")


class Unwelcome(Exception):
    """``is_final``: another try would not help."""

    def __init__(self, why: str, *, is_final: bool = True) -> None:
        super().__init__(why)
        self.is_final = is_final


def read_hello(greeting: Greeting) -> Enlistment:
    release = _UNSHOWN.sub("_", greeting.release)
    if greeting.protocol < OLDEST_PROTOCOL:
        raise Unwelcome(f"the worker's release {release} is too old for these nodes: upgrade the worker")
    if greeting.protocol > PROTOCOL:
        raise Unwelcome(
            f"the nodes' release is too old for a worker of release {release}: upgrade the nodes first"
        )
    try:
        return msgspec.msgpack.decode(greeting.hello, type=Enlistment)
    except UNDECODABLE as error:
        raise Unwelcome(f"the worker has broken the protocol: {error}") from None


def name_of(hello: Enlistment) -> str:
    """No node has such a name, because of the slash."""
    return f"{_host_of(hello)}/{hashlib.blake2b(hello.secret, digest_size=8).hexdigest()}"


def _host_of(hello: Enlistment) -> str:
    return _UNSHOWN.sub("_", hello.host[:HOST_CHARS_MAX]) or "_"


def enlisting(
    hello: Enlistment, release: str, allowed: frozenset[str], known: Mapping[str, HandlerInfo], lease_ms: int
) -> Enlist:
    """Returns the command that gives the worker its lease. Raises Unwelcome.

    ``allowed``: the queues of its token; empty: all. ``known``: the handlers that the cluster has."""
    queues = frozenset(hello.queues) or allowed
    if allowed and (beyond := sorted(queues - allowed)):
        raise Unwelcome(f"queues: the token allows {', '.join(sorted(allowed))}, and not {quoted(beyond[0])}")
    # As a node does, it adds one step of the ledger's clock (node/session/session.py).
    timeout_ms = lease_ms + LedgerSettings().advance_ms_max
    if hello.lease:
        return Enlist(name_of(hello), hello.incarnation, timeout_ms, hello.lease, resumes=hello.resumes)
    try:
        handlers = {info.name: info for info in decode_handlers(hello.handlers)}
    except UNDECODABLE as error:
        raise Unwelcome(f"the worker has broken the protocol: {error}") from None
    if not handlers:
        raise Unwelcome("the application has no handlers")
    for info in handlers.values():
        _check_handler(info)
    if wrong := unknown_queue(queues, handlers):
        raise Unwelcome(wrong)
    queues = with_implied(queues, handlers)
    queues &= allowed or queues
    if len(queues) > QUEUES_MAX:
        raise Unwelcome(f"queues: a worker may name {QUEUES_MAX} at most, not {len(queues)}")
    _check_application(handlers, known, hello.replaces_app, allowed)
    scope = tuple(sorted(allowed))
    declared = _within(allowed, handlers, known)
    code, encoded = encode_code(declared, scope)
    if len(encoded) > CODE_BYTES_MAX:
        raise Unwelcome(f"the {len(handlers)} handlers take more than {CODE_BYTES_MAX} bytes to describe")
    about = _host_of(hello), _UNSHOWN.sub("_", release), _UNSHOWN.sub("_", hello.source)
    # The ledger lacks the queues of workers that joined before its version 8, so name the known ones, too.
    before = [known[info.name] for info in declared if info.name in known]
    handler_queues = [(info.name, info.queue) for info in before]
    # A worker whose token is for some queues cannot move a handler to another one.
    handler_queues += [(info.name, info.queue) for info in declared if not allowed or info.queue in allowed]
    return Enlist(
        name_of(hello),
        hello.incarnation,
        timeout_ms,
        0,
        tuple(sorted(queues)),
        code,
        encoded,
        scope,
        *about,
        hello.resumes,
        tuple(dict.fromkeys(handler_queues)),
    )


def _check_handler(info: HandlerInfo) -> None:
    """Applies the rules of ``App`` again. The ledger keeps the handlers, so a wrong one would harm all nodes, also
    after its worker has gone. The ledger itself checks limits and schedules."""
    try:
        check_options(info.name, info.queue, info.ttr_ms, None)
        whole("priority", info.priority, 0, PRIORITY_MAX)
        whole("retry_delay_ms_max", info.retry_delay_ms_max, 0, LedgerSettings().retry_delay_ms_max)
    except (InvalidTask, ValueError) as error:
        raise Unwelcome(f"handler {quoted(info.name)}: {error}") from None


def _check_application(
    handlers: Mapping[str, HandlerInfo],
    known: Mapping[str, HandlerInfo],
    replaces: bool,
    allowed: frozenset[str],
) -> None:
    ours = {info.app for info in known.values()}
    theirs = {info.app for info in handlers.values()}
    if not ours or not ours.isdisjoint(theirs):
        return
    if not replaces:
        raise Unwelcome(
            f"this cluster runs the application {quoted(min(ours))}, and the worker has {quoted(min(theirs))}. "
            "If it shall take that one's place, add --replace-app"
        )
    if allowed:
        raise Unwelcome("--replace-app needs a token for all queues")


def _within(
    allowed: frozenset[str], handlers: Mapping[str, HandlerInfo], known: Mapping[str, HandlerInfo]
) -> list[HandlerInfo]:
    """Returns what a token for some queues may declare. It must not change how the tasks of other queues are
    retried, limited, scheduled, or treated when they are in doubt.

    The handlers of other queues stay, because their tasks may be submitted to an allowed one. But they count only
    if nobody else declares them (node/remote/catalog.py)."""
    if not allowed:
        return list(handlers.values())
    found = []
    for name, info in handlers.items():
        queue = known[name].queue if name in known and known[name].queue not in allowed else info.queue
        limits = tuple(limit for limit in info.queues if limit.name in allowed)
        found.append(
            replace(info, queue=queue, queues=limits, schedule=info.schedule if queue in allowed else "")
        )
    return found
