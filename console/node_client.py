"""Asks the cluster's nodes over their HTTP API, one after the other until one answers."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from string import punctuation
from urllib.parse import quote

import msgspec

from oncekeeper.connection.api_client import Reply, was_not_carried_out
from oncekeeper.diskless.asker import LATE_S
from oncekeeper.diskless.questions import ApiRequest
from oncekeeper.errors import ClusterUnreachable, NoContainer
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.http_session import HttpSession, RequestFailed

ASK_S = 10.0
CONNECT_S = 2.0


class Answer(msgspec.Struct, frozen=True):
    status: int
    body: bytes
    is_second: bool = False  # an earlier request may have been carried out, too


class NodeClient:
    def __init__(self, addresses: Sequence[str], token: str, tls: ssl.SSLContext | None) -> None:
        """``addresses``: HOST:PORT of each node. ``tls``: checks their certificates; None for plain HTTP."""
        self._addresses = list(addresses)
        self._tls = tls
        self._session = HttpSession(token)

    async def ask(self, method: str, path: str, body: bytes | None = None, token: str = "") -> Answer:
        """Returns the first answer of a node that can serve the request. If no node can, the answer is 503, or 504
        if a node may have carried it out. ``token``: a person's key, to send instead of the cluster's token.

        A request may reach two nodes. That is safe, because every request of the console can be repeated.
        """
        said = ""
        is_unknown = False
        for address in list(self._addresses):
            try:
                status, content = await self._session.ask(
                    address, self._tls, method, path, body, timeout_s=ASK_S, connect_s=CONNECT_S, token=token
                )
            except RequestFailed as error:
                is_unknown |= method != "GET" and error.was_sent
                said = said or f"{address}: {str(error) or 'no answer'}"
            else:
                answer = Answer(status, content, is_unknown)
                if answer.status not in (503, 504):
                    return answer
                # 503: this node has no quorum, or is stopping. 504: it does not know what came of the request.
                is_unknown |= not was_not_carried_out(status, _fields_of(answer))
                said = error_of(answer) or said
            self._addresses.remove(address)
            self._addresses.append(address)
        return _unanswered(said or "no node answers", is_unknown)

    async def close(self) -> None:
        await self._session.close()


class ContainerClient(NodeClient):
    """Asks containers without disks, through the database at this URL. While none runs, ``stand_in`` answers,
    unless it returns None."""

    def __init__(
        self, url: str, stand_in: Callable[[ApiRequest], Future[Reply] | None] = lambda request: None
    ) -> None:
        from oncekeeper.diskless.client import DatabaseClient  # it needs psycopg

        self._asker = DatabaseClient(url).asker
        self._stand_in = stand_in

    async def ask(self, method: str, path: str, body: bytes | None = None, token: str = "") -> Answer:
        question = self._asker.ask(
            ApiRequest(method, quote(path, safe=punctuation), body, token=token), ASK_S
        )
        try:
            reply = await asyncio.wait_for(asyncio.wrap_future(question.reply), ASK_S + LATE_S)
        except ClusterUnreachable as error:
            if not isinstance(error, NoContainer) or (asked := self._stand_in(question.request)) is None:
                return _unanswered(str(error), error.maybe and method != "GET")
            reply = await asyncio.wrap_future(asked)
        except TimeoutError:
            return _unanswered("the database does not answer", method != "GET")
        return Answer(*reply, question.maybe and method != "GET")

    async def close(self) -> None:
        self._asker.close()


def _unanswered(why: str, is_unknown: bool) -> Answer:
    body = msgspec.json.encode({"error": why, "field": None, "unknown": is_unknown})
    return Answer(504 if is_unknown else 503, body)


def _fields_of(answer: Answer) -> dict[str, object]:
    try:
        return msgspec.json.decode(answer.body, type=dict[str, object])
    except UNDECODABLE:
        return {"error": f"a node answered {answer.status}"}


def error_of(answer: Answer) -> str:
    return str(_fields_of(answer).get("error") or "")
