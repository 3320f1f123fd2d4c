"""How many tasks a worker asks for."""

from __future__ import annotations

from types import SimpleNamespace

from celery.concurrency.gevent import TaskPool

from oncekeeper.worker.celery.pool_size import slots_of, wake_pool


class PoolOfCelery56(TaskPool):
    num_processes = property(lambda pool: len(pool._pool))

    def grow(self, n=1):
        self._pool.size += n


def test_an_idle_green_pool_has_all_its_slots():
    worker = SimpleNamespace(pool=PoolOfCelery56(20), autoscaler=None)
    found = [slots_of(worker)]
    for change in (worker.pool.start, worker.pool.grow):
        change()
        wake_pool(worker)
        found.append(slots_of(worker))
    assert found == [20, 20, 21]
