"""Asks containers, and lets a stand-in answer while none runs (node/diskless/stand_in.py)."""

from __future__ import annotations

from concurrent.futures import Future
from functools import cached_property
from typing import TYPE_CHECKING

from oncekeeper.cli.cleanup import after_command
from oncekeeper.cli.output import note
from oncekeeper.connection.api_client import Reply, was_not_carried_out
from oncekeeper.diskless.asker import OpenQuestion
from oncekeeper.diskless.client import DatabaseClient
from oncekeeper.diskless.questions import ApiRequest
from oncekeeper.errors import NoContainer

if TYPE_CHECKING:
    from oncekeeper.node.diskless.stand_in import StandIn


class StandInClient(DatabaseClient):
    def __init__(self, url: str) -> None:
        super().__init__(url)
        self._database = url
        self._has_told = False
        after_command(self.close)  # threads hold its connections, so dropping it closes nothing

    @cached_property
    def _stand_in(self) -> StandIn:
        from oncekeeper.node.diskless.stand_in import StandIn  # it imports a whole node

        return StandIn(self._database)

    def ask_stand_in(self, request: ApiRequest) -> Future[Reply] | None:
        """Returns None if the request needs a container."""
        return self._stand_in.ask(request) if self._stand_in.serves(request) else None

    def close(self) -> None:
        super().close()
        if "_stand_in" in vars(self):
            self._stand_in.close()
            del self._stand_in

    def _reply_to(self, question: OpenQuestion, timeout_s: float) -> Reply:
        try:
            return super()._reply_to(question, timeout_s)
        except NoContainer as error:
            if question.container or (asked := self.ask_stand_in(question.request)) is None:
                raise
            reply = asked.result()
            if reply.status >= 500:
                refusal = reply.refusal()
                if refusal["error"] not in str(error):
                    error.args = (f"{error}. Without one this fails: {refusal['error']}",)
                error.maybe |= not was_not_carried_out(reply.status, refusal)
                raise
        if not self._has_told:
            self._has_told = True
            note("no container runs or answers, so this comes from the database alone")
        return reply
