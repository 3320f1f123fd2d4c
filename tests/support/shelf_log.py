"""A task log as another package would add it. It has only the parts of ``TaskLog``, and none of the optional ones.
The URL ``shelf:a,b`` leaves out the parts a and b."""

from types import SimpleNamespace

from oncekeeper.log.delay_port import WaitStore
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.port import TaskLog


def _parts(source, protocol, without):
    return {name: getattr(source, name) for name in dir(protocol) if name[0] != "_" and name not in without}


def _open(place, *, create):
    without = place.url.partition(":")[2].split(",")
    (directory := place.directory / "shelf").mkdir(exist_ok=True)
    log = open_log(directory, create=create, partitions=place.partitions, cluster_id=place.cluster_id)
    parts = _parts(log, TaskLog, without)
    if "delays" in parts:
        parts["delays"] = SimpleNamespace(**_parts(log.delays, WaitStore, without))
    return SimpleNamespace(**parts)


shelf = SimpleNamespace(is_of_one_machine=True, open=_open, check=lambda _: None, group=lambda _: None)
half = SimpleNamespace(is_of_one_machine=True, open=_open)
far = SimpleNamespace(**vars(shelf) | {"is_of_one_machine": False})
