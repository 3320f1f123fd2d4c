"""What happens in runs with rules for values, besides their other faults: deploys, and nodes that forget."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from oncekeeper.chaos.simulation.machines.agents import SimulatedAgents
from oncekeeper.chaos.simulation.workload import HOUR_MS
from oncekeeper.chaos.simulation.world import World
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.coordinator.base.messages import Assigned
from oncekeeper.node.node import Node

BEGIN_S = 0.7


def deploy_rules(world: World, agents: SimulatedAgents, seed: int) -> None:
    """In some runs, new code adds, removes or relaxes the rules. Nodes and workers get it one by one."""
    draw = Random(f"deploy {seed}")
    change = draw.choice(("adds", "removes", "relaxes", *[""] * 6))
    if not change or world.options.long_lives or world.options.only_rule_of:
        return
    world.deploys_rules = True
    judged = {name: rule.text for name, rule in world.rules.items()}
    if change == "relaxes":
        other = {name: _stricter(rule).text for name, rule in world.rules.items()}
    else:
        weaker = draw.choice(("", ValueRule("customer", concurrency=2).text))
        other = {name: weaker if rule.keeps_order else "" for name, rule in world.rules.items()}
        world.values.partly_declared.update(other)

    def declare(rules: dict[str, str]) -> None:
        world.handlers = tuple(replace(info, per=rules.get(info.name, "")) for info in world.handlers)

    def restart(name: str) -> None:
        declare(other if change == "removes" else judged)
        world.judge.note(name, "FAULT", None, f"a deploy {change} rules")
        world.judge.reached.add(f"a deploy {change} rules")
        if (process := world.processes.get(name)) is None:
            for agent in list(agents.live):
                agent.die()
        elif process.alive and process.node is not None:
            world.scheduler.after(0.0, process.loop, process.loop.enter, process.node.stop)

    declare(judged if change == "removes" else other)
    for name in (*world.machines, "workers"):
        world.scheduler.at(draw.uniform(BEGIN_S, world.healed_s), world.driver, restart, name)


def _stricter(rule: ValueRule) -> ValueRule:
    """Returns a rule under which the run would not end, if waiting tasks kept it."""
    wait_ms = HOUR_MS if rule.debounce_ms else 0
    once = min(rule.concurrency, 1)
    return replace(rule, if_dead="wait", concurrency=once, debounce_ms=wait_ms, debounce_max_ms=wait_ms)


def drop_caches(world: World, seed: int) -> None:
    """In some runs, nodes forget at random moments all that they have read of their partitions and lines."""
    draw = Random(f"caches {seed}")

    def strike() -> None:
        process = world.processes.get(draw.choice(world.names))
        if process is not None and process.node is not None:
            world.scheduler.after(0.0, process.loop, process.loop.enter, forget, process.name, process.node)

    def forget(name: str, node: Node) -> None:
        if node.coordinator.session:
            world.judge.note(name, "FAULT", None, "drops its caches")
            world.judge.reached.add("a node drops its caches")
            node._feed(Assigned({}))
            node.assignment.assign()

    for _ in range(0 if world.options.long_lives else draw.choice((0, 3, 12))):
        world.scheduler.at(draw.uniform(BEGIN_S, world.healed_s), world.driver, strike)
