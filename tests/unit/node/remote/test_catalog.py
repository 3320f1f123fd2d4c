"""What the nodes make of the handlers of several workers."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec

from oncekeeper.node.remote.catalog import Catalog, encode_code
from tests.support.coordinated import handler


def test_the_orders_of_queues_are_those_of_all_workers_that_are_there():
    orders = (("high", "low"), ("low", "high"))
    infos = [msgspec.structs.replace(handler("app.work"), queue_orders=(order,)) for order in orders]
    codes = {
        digest: SimpleNamespace(rank=rank, handlers=encoded, scope=())
        for rank, (digest, encoded) in enumerate(encode_code([info], ()) for info in infos)
    }
    leases = [SimpleNamespace(code=digest) for digest in codes]
    catalog = Catalog(SimpleNamespace(codes=codes, all_leases=lambda: leases), keeps_unused=True)
    assert (catalog.refresh(), catalog.handlers["app.work"].queue_orders) == (True, orders)
    leases.pop()
    assert (catalog.refresh(), catalog.handlers["app.work"].queue_orders) == (True, orders[:1])
    assert not catalog.refresh()


def test_the_oldest_worker_of_an_application_with_an_outbox_must_stay():
    infos = [handler("other.work"), msgspec.structs.replace(handler("shop.work"), has_outbox=True)]
    encoded = dict(encode_code([info], ()) for info in infos)
    codes = {digest: SimpleNamespace(rank=1, handlers=each, scope=()) for digest, each in encoded.items()}
    plain, with_outbox = codes
    leases = {
        number: SimpleNamespace(code=code, queues=(queue,))
        for number, code, queue in [(3, with_outbox, "video"), (1, plain, "other"), (2, with_outbox, "mail")]
    }
    catalog = Catalog(
        SimpleNamespace(codes=codes, leases=leases, all_leases=leases.values), keeps_unused=True
    )
    catalog.refresh()
    assert catalog.outbox_keepers() == (("mail",),)
