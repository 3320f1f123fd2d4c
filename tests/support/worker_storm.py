"""Every ten seconds a third of the remote workers is killed or cut off, and a node is killed; for each log.

Each worker has a host of its own, and knows only the address of a load balancer. It needs root.
"""

import itertools
import random
import time
from functools import partial

from tests.support.balancer import balancer
from tests.support.hosts import Hosts
from tests.support.remote_cluster import CHILDREN_FROM, remote_cluster

HOSTS = range(11, 17)
ROUNDS = 3  # one for each node
ROUND_S = 10
STEP_S = 0.25
CUT_S = (20, 5)
"""In turn: longer and shorter than the lease."""
NODE_DOWN_S = 3
EACH_STEP = {"short": 10, "long": 1, "parent": 1}


class Storm:
    def __init__(self, cluster, hosts, address):
        self.cluster = cluster
        self.hosts = hosts
        self.address = address
        self.numbers = []
        self._random = random.Random(32)
        self._names = {}
        self._given = itertools.count()
        self._cut = set()
        self._heals = []

    def start_worker(self, host):
        self._names[host] = name = f"w{host}-{next(self._given)}"
        prefix = ("ip", "netns", "exec", self.hosts.space(host))
        self.cluster.start_worker(name, "--threads", "4", env=self.address, prefix=prefix)

    def strike(self, turn):
        now_s = time.monotonic()
        nodes = self.cluster.nodes
        killed, cut = self._random.sample(sorted(set(HOSTS) - self._cut), len(HOSTS) // 3)
        self.cluster.workers.kill(self._names[killed])
        self.start_worker(killed)
        self._plug(cut, is_in=False)
        nodes.kill(node := nodes.names[turn % 3])
        self._heals.append((now_s + CUT_S[turn % 2], partial(self._plug, cut, is_in=True)))
        self._heals.append((now_s + NODE_DOWN_S, partial(nodes.start_node, node)))

    def _plug(self, host, is_in):
        self.hosts.plug(host, is_in=is_in)
        self._cut ^= {host}

    def heal(self, until_s):
        for due in [each for each in self._heals if each[0] <= until_s]:
            self._heals.remove(due)
            due[1]()

    def submit_for(self, seconds):
        over_s = time.monotonic() + seconds
        while time.monotonic() < over_s:
            for handler, count in EACH_STEP.items():
                some = range(len(self.numbers), len(self.numbers) + count)
                self.cluster.nodes.client.submit_many(f"remote.{handler}", [{"number": n} for n in some])
                self.numbers += some
            time.sleep(STEP_S)
            self.heal(time.monotonic())


def nothing_is_lost_and_nothing_takes_effect_twice(folder, log_settings):
    with remote_cluster(folder, log_settings=log_settings) as cluster, Hosts(folder) as hosts:
        for host in (1, *HOSTS):
            hosts.add(host)
        at = {"host": "10.0.0.1", "namespace": hosts.space(1)}
        with balancer(cluster.nodes.cluster, folder / "lb", ends_tls=True, **at) as address:
            storm = Storm(cluster, hosts, address)
            for host in HOSTS:
                storm.start_worker(host)
            cluster.workers.wait_connected()
            storm.submit_for(3)
            for turn in range(ROUNDS):
                storm.strike(turn)
                storm.submit_for(ROUND_S)
            storm.heal(float("inf"))
            cluster.nodes.wait_up()

            step = sum(EACH_STEP.values())
            everything = [*storm.numbers, *(CHILDREN_FROM + n for n in storm.numbers[step - 1 :: step])]
            cluster.all_once(everything)
            counts = cluster.nodes.status()["tasks"]
            assert (counts["dead"], counts["suspect"]) == (0, 0)
            cluster.stop_workers()

    attempts = {
        kind: {(each.number, each.fence) for each in cluster.events() if each.kind == kind}
        for kind in ("start", "end", "check")
    }
    broken_off = attempts["start"] - attempts["end"]
    doubted = attempts["check"]
    assert broken_off, "no fault has hit a running task"
    assert broken_off <= doubted
    print(
        f"{len(everything)} tasks; {len(doubted)} attempts were in doubt: {len(broken_off)} were running at a "
        f"lost worker, {len(doubted & attempts['end'])} had ended there, "
        f"{len(doubted - attempts['start'])} had not started"
    )
