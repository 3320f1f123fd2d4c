"""Carries offers, wishes and loans between nodes (docs/internals/sharing.md)."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.api import PeerUnreachable
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.loans import ASK_MS, Loan, Offers

_log = logging.getLogger("oncekeeper.node")

PATH: Final = "/v1/loans"

_encode = msgspec.msgpack.Encoder().encode
_decode_loan = msgspec.msgpack.Decoder(Loan).decode
_decode_offers = msgspec.msgpack.Decoder(Offers).decode


class PackedLoan(msgspec.Struct):
    loan: bytes


def packed_loan(loan: Loan) -> PackedLoan:
    return PackedLoan(_encode(loan))


def packed_offers(offers: Offers) -> bytes:
    return _encode(offers)


def offers_in(packed: bytes) -> Offers | None:
    """Returns None for the heartbeat of an older release, and for what this release cannot read."""
    try:
        return _decode_offers(packed) if packed else None
    except UNDECODABLE:
        return None


async def borrow(ask_peer: Callable[..., Awaitable[Any]], effect: m.Borrow) -> m.Borrowed:
    try:
        answer = await ask_peer(effect.node, "POST", PATH, effect.wish, timeout_ms=ASK_MS)
        return m.Borrowed(effect.ticket, _decode_loan(msgspec.convert(answer.body, PackedLoan).loan))
    except (PeerUnreachable, *UNDECODABLE) as error:
        _log.debug("node %s has lent no tasks: %s", effect.node, error)
        return m.Borrowed(effect.ticket, None)
