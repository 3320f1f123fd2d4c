"""Faults after which a node looks at a dead letter while its ledger is old."""

from __future__ import annotations

from oncekeeper.chaos.simulation.faults.aimed_at_workers import AimedAtWorkers
from oncekeeper.chaos.simulation.faults.strikes import FaultKinds, Healer, slow_down
from oncekeeper.chaos.simulation.world import PARTITIONS

LAGGING_RETRY = "a follower hears late of retries"
POWER_AFTER_LETTERS = "power loss after dead letters"
LETTERS_FOR_S = {LAGGING_RETRY: 3.0, POWER_AFTER_LETTERS: 2.0}
"""How long these faults last at least."""
FAILING_S = 0.4
"""The time in which a task of the handler "bad" uses up its attempts."""
LETTERS = 30
LETTER_S = 0.025


class AimedAtLetters(AimedAtWorkers):
    def aimed_at_letters(self) -> FaultKinds:
        # Never chosen at random, because other faults sometimes do the same. Ask for them with --fault.
        return {LAGGING_RETRY: (0, self._lagging_retry), POWER_AFTER_LETTERS: (0, self._power_after_letters)}

    def _lagging_retry(self, until: float) -> Healer:
        """People retry dead letters, and one follower finds them in the log before its ledger knows of that."""
        world = self.world
        world.reviving += 1
        for partition in range(PARTITIONS):
            self._submit_to("bad", (partition,))

        def lag() -> None:
            leader = self._leader()
            follower = self.random.choice([name for name in world.names if name != leader])
            world.scheduler.at(
                until, world.driver, slow_down([world.network.path(leader, follower)], 0.2, 0.0)
            )

        def heal() -> None:
            world.reviving -= 1

        world.scheduler.after(FAILING_S, world.driver, lag)
        return heal

    def _power_after_letters(self, until: float) -> None:
        """Tasks fail one after the other, and then all machines lose their power. The next leader begins with a
        snapshot in which some of the dead letters still wait for their last attempt."""
        world = self.world
        for number in range(LETTERS):
            partitions = (number % PARTITIONS,)
            world.scheduler.after(number * LETTER_S, world.driver, self._submit_to, "bad", partitions)
        world.scheduler.after(LETTERS * LETTER_S + FAILING_S / 2, world.driver, self._power_all, until)
