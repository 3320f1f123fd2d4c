"""Runs drawn workflows on real nodes, which are killed, suspended, and given new code meanwhile."""

import random
import re
import shutil
import signal
import time
from collections import Counter
from contextlib import closing, contextmanager, nullcontext, suppress

from oncekeeper import Client, OncekeeperError
from oncekeeper.chaos.harness.waiting import NotInTime, eventually
from oncekeeper.connection.discovery import CA_VARIABLE, TOKEN_VARIABLE, find_cluster
from tests.applications.cluster import Cluster, RemoteCluster
from tests.applications.containers import ContainerCluster
from tests.applications.plan import World
from tests.support import drawn_sagas as sagas
from tests.support import drawn_workflows as drawn
from tests.support.saga_judge import SagaTrial

DAY_S = 0.05


@contextmanager
def running(module, folder, monkeypatch, log_url, kind):
    """Yields a cluster that runs a copy of the module, and a function that says whether all of it is up."""
    (effects := folder / "effects").mkdir()
    monkeypatch.setenv(module.FOLDER, str(effects))
    shutil.copy(module.__file__, folder / "drawn.py")
    made = {"nodes": Cluster, "diskless": ContainerCluster}.get(kind, RemoteCluster)
    world = World(kind, kills=True, is_remote=made is RemoteCluster, is_by_addresses=kind == "https")
    with closing(made(folder, "drawn", log_url, world)) as cluster:
        cluster.environment[module.FOLDER] = str(effects)

        def is_whole():
            cluster.tend()
            return cluster.is_whole()

        eventually("the cluster is up", is_whole, seconds=120)
        place = cluster.name
        if world.is_by_addresses:
            found = find_cluster(cluster.name)
            monkeypatch.setenv(TOKEN_VARIABLE, found.token)
            monkeypatch.setenv(CA_VARIABLE, found.ca)
            place = ",".join(found.urls)
        with closing(Client(place)) as client:
            before = module.app.use(client)
            try:
                yield cluster, is_whole
            finally:
                module.app.use(before)


def faults_on_nodes(folder, monkeypatch, log_url, kind, runs, strikes, other_faults=nullcontext):
    """``kind``: "nodes", "remote", "diskless", or "https": the program and the remote workers have only HTTPS
    addresses. ``other_faults()`` is entered for the time of the strikes. Returns the faults, and the numbers of
    effects."""
    chance = random.Random(runs)
    trials = []
    with running(drawn, folder, monkeypatch, log_url, kind) as (cluster, is_whole):

        def tend():
            cluster.tend()
            for trial in (each for each in trials if not each.is_over):
                with suppress(OncekeeperError):  # it is done again
                    trial.tend()
            return all(each.is_over for each in trials)

        with other_faults():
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
        if faults:  # the reasons that the workers give for missing items
            faults += re.findall("the stream of step .*", "\n".join(map(cluster.log_text, cluster.names)))
    return faults, Counter(count for each in trials for count in drawn.effects_of(each.name).values())


def saga_faults_on_nodes(folder, monkeypatch, log_url, kind, seeds, strikes, other_faults=nullcontext):
    """Cancels and retries drawn sagas at any time. Returns the faults, and counts the states of the runs."""
    chance = random.Random(seeds[0])
    with running(sagas, folder, monkeypatch, log_url, kind) as (cluster, is_whole):

        def letters(trial):
            """Those of children do not name their first ancestor, so they count for all."""
            texts = map(" ".join, sagas.lines_of("letters"))
            return [
                each
                for each in texts
                if ":halted" in each and (trial.name in each or "workflow-step" in each)
            ]

        trials = []
        acts = {}

        def tend():
            cluster.tend()
            for trial in (each for each in trials if not each.is_over):
                with suppress(OncekeeperError):  # it is done again
                    trial.submit()
                    if acts[trial] and chance.random() < 0.5 and trial.run.status() != "pending":
                        acts[trial][-1](trial)
                        acts[trial].pop()
                    trial.tend()
            return all(each.is_over for each in trials)

        with other_faults():
            for strike in range(strikes):
                for seed in seeds[strike::strikes]:
                    trials.append(
                        SagaTrial(seed, f"seed-{seed}-", lambda: sagas.fence.submit().result(30), letters)
                    )
                    acts[trials[-1]] = chance.choice(
                        ([SagaTrial.cancel], [SagaTrial.cancel] * 2, [SagaTrial.retry])
                    )
                    tend() if len(trials) % 4 == 0 else None
                (folder / "version").write_text("second" if strike else "first")
                _strike(cluster, chance, is_deploy=strike == 1)
                eventually("the cluster has healed", is_whole, seconds=120)
        with suppress(NotInTime):  # the faults say which runs have not ended
            eventually("all runs have ended", tend, seconds=90)
            eventually("the letters are told", lambda: not any(each.faults() for each in trials), seconds=20)
        return [fault for each in trials for fault in each.faults()], Counter(
            each.run.status() for each in trials
        )


def _victims(cluster):
    return [*cluster._workers.processes] if isinstance(cluster, RemoteCluster) else cluster.names


def _strike(cluster, chance, is_deploy):
    if is_deploy or chance.random() < 0.7:
        cluster.strike(chance.choice(_victims(cluster)), chance.choice(("kill", "kill", "freeze")))
        return
    cluster.signal(node := chance.choice(cluster.names), signal.SIGSTOP)
    time.sleep(chance.uniform(0.5, 3))
    cluster.signal(node, signal.SIGCONT)
