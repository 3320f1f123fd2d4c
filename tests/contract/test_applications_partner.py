"""The partner of the drawn applications tells the repeats of an SDK from those of a second run."""

from __future__ import annotations

import pytest

from tests.applications.partner import running_partner
from tests.applications.witness import Witness
from tests.support.clients import by_botocore, by_openai, by_stripe


@pytest.mark.nightly
@pytest.mark.parametrize(("post", "bookings"), [(by_stripe, 1), (by_openai, 2), (by_botocore, 2)])
def test_the_own_retry_of_an_sdk_is_booked_again_unless_it_has_an_idempotency_key(post, bookings, tmp_path):
    witness = Witness(tmp_path)
    with running_partner(witness) as partner:
        post(f"{partner.urls[0]}/a/0/first/0/booked504", 60, 60, own_retries=1)
        post(f"{partner.urls[0]}/a/0/second/0/ok", 60, 60, own_retries=1)

    assert [line["answer"] for line in witness.find("request", "a", 0)] == ["booked504", "ok", "ok"]
    assert [line["token"] for line in witness.find("booked", "a", 0)] == ["first"] * bookings + ["second"]
