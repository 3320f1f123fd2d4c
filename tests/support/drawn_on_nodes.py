"""Runs drawn workflows on real nodes, which are killed, suspended, and given new code meanwhile."""

import random
import shutil
import signal
import time
from collections import Counter
from contextlib import closing, suppress

from oncekeeper import Client, OncekeeperError
from oncekeeper.chaos.harness.waiting import NotInTime, eventually
from tests.applications.cluster import Cluster, RemoteCluster
from tests.applications.containers import ContainerCluster
from tests.applications.plan import World
from tests.support import drawn_workflows as drawn

DAY_S = 0.05


def faults_on_nodes(folder, monkeypatch, log_url, kind, runs, strikes):
    """``kind``: "nodes", "remote" or "diskless". Returns the faults, and the numbers of effects."""
    (effects := folder / "effects").mkdir()
    monkeypatch.setenv(drawn.FOLDER, str(effects))
    shutil.copy(drawn.__file__, folder / "drawn.py")
    made = {"nodes": Cluster, "remote": RemoteCluster, "diskless": ContainerCluster}[kind]
    chance, world = random.Random(runs), World(kind, kills=True, is_remote=kind == "remote")
    with closing(made(folder, "drawn", log_url, world)) as cluster:
        cluster.environment[drawn.FOLDER] = str(effects)

        def is_whole():
            cluster.tend()
            return cluster.is_whole()

        eventually("the cluster is up", is_whole, seconds=120)
        with closing(Client(cluster.name)) as client:
            before, trials = drawn.app.use(client), []

            def tend():
                cluster.tend()
                for trial in (each for each in trials if not each.is_over):
                    with suppress(OncekeeperError):  # it is done again
                        trial.tend()
                return all(each.is_over for each in trials)

            try:
                for strike in range(strikes):
                    trials += [drawn.Trial(len(trials) + at, DAY_S) for at in range(runs // strikes)]
                    tend()
                    if version := {
                        strikes // 3: "second",
                        strikes // 2: "misfit",
                        strikes // 2 + 1: "second",
                    }.get(strike):
                        (folder / "version").write_text(version)
                    _strike(cluster, chance, is_deploy=bool(version))
                    eventually("the cluster has healed", is_whole, seconds=120)
                for victim in _victims(cluster):  # none may keep the code that does not fit
                    while True:  # a strike at a remote worker may hit only its gateway
                        cluster.strike(victim, "stop")
                        eventually("the cluster has healed", is_whole, seconds=120)
                        if victim in cluster.names or victim not in _victims(cluster):
                            break
                with suppress(NotInTime):  # the faults say which runs have not ended
                    eventually("all runs have ended", tend, seconds=180)
                faults = [fault for each in trials for fault in each.faults()]
            finally:
                drawn.app.use(before)
    return faults, Counter(count for each in trials for count in drawn.effects_of(each.name).values())


def _victims(cluster):
    return [*cluster._workers.processes] if isinstance(cluster, RemoteCluster) else cluster.names


def _strike(cluster, chance, is_deploy):
    if is_deploy or chance.random() < 0.7:
        cluster.strike(chance.choice(_victims(cluster)), chance.choice(("kill", "kill", "freeze")))
        return
    cluster.signal(node := chance.choice(cluster.names), signal.SIGSTOP)
    time.sleep(chance.uniform(0.5, 3))
    cluster.signal(node, signal.SIGCONT)
