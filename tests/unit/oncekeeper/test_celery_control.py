"""Who gets a revoke that wants replies, and who answers it."""

from types import SimpleNamespace

import pytest
from kombu import Message
from kombu.utils import json

from oncekeeper import Refused
from oncekeeper.celery import control
from oncekeeper.celery.broadcasts import Parcel
from oncekeeper.celery.consumers import Consumer, Consumers

FLAGGED = {"ok": "tasks 7 flagged as revoked"}


def message_with(payload):
    return Message(
        json.dumps(payload),
        content_type="application/json",
        content_encoding="utf-8",
        properties={"delivery_tag": "1"},
    )


@pytest.mark.parametrize(
    ("hosted", "listening", "broadcasts", "answering"),
    [
        pytest.param({}, ["w1@here"], 1, ["w1@here"], id="a worker is between two leases"),
        pytest.param({}, [], 1, ["celery@oncekeeper"], id="no worker runs"),
        pytest.param({"n1": Consumer()}, [], 0, ["celery@oncekeeper"], id="tasks are hosted"),
    ],
)
def test_a_revoke_reaches_a_worker_that_is_not_listed(monkeypatch, hosted, listening, broadcasts, answering):
    published = []
    unread = [("replies", Parcel.of(message_with({name: FLAGGED}), "reply", "me")) for name in listening]
    reader = SimpleNamespace(read=lambda _: [unread.pop()] if unread else [])
    monkeypatch.setattr(control, "consumers_of", lambda _: Consumers(hosted, [], set()))
    monkeypatch.setattr(control, "BroadcastReader", lambda *_: reader)
    monkeypatch.setattr(control.broadcasts, "publish", lambda _, messages: published.extend(messages))
    request = {
        "method": "revoke",
        "arguments": {"task_id": "7", "terminate": True},
        "reply_to": {"routing_key": "me"},
        "ticket": "t",
    }
    call = control.ControlCall(SimpleNamespace(submit_many=lambda *_, **__: None), message_with(request))

    call.send("celery.pidbox", "")

    assert len(published) == broadcasts
    assert [call.next_reply(0).decode() for _ in answering] == [{name: FLAGGED} for name in answering]
    with pytest.raises(TimeoutError):
        call.next_reply(0)


def test_a_revoke_by_headers_is_not_stored_if_the_token_does_not_allow_it(monkeypatch):
    def refuse(*_):
        raise Refused("it needs the role operate", 403)

    stored = []
    monkeypatch.setattr(control.broadcasts, "publish", refuse)
    request = {"method": "revoke_by_stamped_headers", "arguments": {"headers": {"batch": 7}}}
    client = SimpleNamespace(submit_many=lambda *given, **_: stored.append(given))
    with pytest.raises(Refused):
        control.ControlCall(client, message_with(request)).send("celery.pidbox", "")
    assert stored == []
