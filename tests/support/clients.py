"""Sends one POST to a local server through each library that handlers use, and raises what that library raises.

Each function imports its library, because the SDKs take up to a second for that. They get made-up credentials and
no proxy, so they contact only the given URL.
"""

from __future__ import annotations

import importlib
import os
import threading
from contextlib import closing
from functools import cache

from tests.support.late_bank import charge

MADE_UP = "made-up"
_lock = threading.Lock()  # two threads that import one package may see it half loaded


def _imported(name):
    with _lock:
        return importlib.import_module(name)


def _requests_session():
    session = _imported("requests").Session()
    session.trust_env = False
    return session


def by_urllib(url, connect_s, read_s):
    charge(url, min(connect_s, read_s))


def by_requests(url, connect_s, read_s):
    with _requests_session() as session:
        session.post(url, timeout=(connect_s, read_s)).raise_for_status()


def by_httpx(url, connect_s, read_s):
    _imported("httpx").post(
        url, timeout=(connect_s, read_s), trust_env=False, verify=False
    ).raise_for_status()


def by_stripe(url, connect_s, read_s, own_retries=0):
    """Its own retries have the idempotency key of the first request."""
    stripe = _imported("stripe")
    stripe.enable_telemetry = False
    with _requests_session() as session:
        client = stripe.StripeClient(
            MADE_UP,
            base_addresses={"api": url},
            max_network_retries=own_retries,
            http_client=stripe.RequestsClient(timeout=(connect_s, read_s), session=session),
        )
        client.v1.charges.create({"amount": 100, "currency": "eur"})


def by_openai(url, connect_s, read_s, own_retries=0):
    _imported("httpx")  # the SDK looks into this module if it is there, also while another thread loads it
    openai = _imported("openai")
    with openai.OpenAI(
        api_key=MADE_UP,
        base_url=url,
        max_retries=own_retries,
        timeout=openai.Timeout(read_s, connect=connect_s),
        http_client=openai.DefaultHttpxClient(trust_env=False, verify=False),
    ) as client:
        client.batches.create(input_file_id="f", endpoint="/v1/embeddings", completion_window="24h")


@cache
def _botocore_session():
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    return _imported("botocore.session").get_session()


def by_botocore(url, connect_s, read_s, own_retries=0):
    config = _imported("botocore.config").Config(
        connect_timeout=connect_s,
        read_timeout=read_s,
        retries={"mode": "standard", "total_max_attempts": 1 + own_retries},
        proxies={},
    )
    session = _botocore_session()
    with _lock:  # a session is not safe for threads
        client = session.create_client(
            "sqs",
            region_name="eu-west-1",
            endpoint_url=url,
            aws_access_key_id=MADE_UP,
            aws_secret_access_key=MADE_UP,
            config=config,
        )
    with closing(client):
        client.send_message(QueueUrl=url, MessageBody="an order")
