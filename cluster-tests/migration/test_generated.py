"""Random families of workflows move here and back in mid-flight, and must end as their twins do that stay on Temporal.

Several seeds share one pair of namespaces. The first also draws a second namespace that exchanges signals with it,
workers with rate limits, and damaged entities. BRISTLECONE_MIGRATION_SEEDS=3,17 replaces the seeds of the first test.
"""

import asyncio
import os
import time
from contextlib import suppress

import grpc
import pytest

from calls import ALL_FEATURES
from damage import Entities
from generated_players import CronPlayer, player
from generated_programs import Application
from generator import Damage, Neighbors, Stage, families, surroundings
from harness import SEED, TIMEOUT, unique
from harness.proxy import proxy
from servers import temporal_server
from test_blockers import ALLOW, blockers
from test_lifecycle import PATIENT, Migration
from test_source import plan

pytestmark = pytest.mark.long

# These have cron workflows, jitter beyond the catch-up window, and a parent and a child that both have a later run.
SEEDS = [int(seed) for seed in (os.environ.get("BRISTLECONE_MIGRATION_SEEDS") or "7,21,39").split(",")]
CAMPAIGN_SEEDS, BATCH_SEEDS = 200, 10


async def test_a_few_seeds_end_as_their_twins(three_nodes, temporal):
    await Batch(three_nodes, temporal, SEEDS).run()


@pytest.mark.parametrize("offset", range(0, CAMPAIGN_SEEDS, BATCH_SEEDS), ids="from_{:03}".format)
async def test_campaign(three_nodes, offset):
    first = (SEED - 1) * CAMPAIGN_SEEDS + offset
    # A shared Temporal would collect more than the 100 namespaces in which a plan looks for the sender of a signal.
    with temporal_server(settings=ALL_FEATURES) as temporal:
        await Batch(three_nodes, temporal, range(first, first + BATCH_SEEDS)).run()


class Twin:
    """Plays all families in one namespace. A family that fails takes no further step, and the others go on."""

    def __init__(self, families):
        self.application, self.failures = Application(), {}
        self.players = [player(family, self.application) for family in families]
        self.crons = [it for it in self.players if isinstance(it, CronPlayer)]

    async def each(self, action):
        """Calls `action` with all players at once, and returns the results by the families' names."""
        players = [it for it in self.players if it.name not in self.failures]
        results = await asyncio.gather(*map(action, players), return_exceptions=True)
        results = {it.name: result for it, result in zip(players, results, strict=True)}
        self.failures |= {name: result for name, result in results.items() if isinstance(result, BaseException)}
        return {name: result for name, result in results.items() if name not in self.failures}

    async def play(self, *stages):
        async def play(player):
            for stage in stages:
                await player.play(stage)

        await self.each(play)


class Batch:
    def __init__(self, cluster, temporal, seeds):
        self.cluster, self.temporal, self.seeds, self.began = cluster, temporal, seeds, time.monotonic()
        self.families = [family for seed in seeds for family in families(seed)] + surroundings(seeds[0])
        self.staying, self.moving = Twin(self.families), Twin(self.families)
        self.migrate = Migration(cluster, temporal, temporal.create_namespace("moving"))

    async def run(self):
        problems, theirs, ours = [], {}, {}
        for twin in self.staying, self.moving:
            twin.application.neighbor = await self.temporal.connect(self.temporal.create_namespace("neighbor"))
        async with await self.connect(self.staying, self.temporal, self.temporal.create_namespace("staying")):
            script = asyncio.create_task(self.staying.play(*Stage))
            try:
                ours = await self.move()
                await script
                theirs = await self.staying.each(lambda it: it.outcome())
                self.log("read the outcomes of the twin that stayed")
            except AssertionError as error:
                problems.append(f"The move failed: {error}")
                # A cluster copies only a few namespaces at a time. This is refused if there is nothing to abort.
                with suppress(AssertionError):
                    await self.migrate("abort", "--yes")
            finally:
                script.cancel()
        for family in self.families:
            if found := list(self.problems_of(family.name, theirs, ours)):
                problems.append("\n".join([*found, str(family)]))
        if problems:
            rerun = f"Rerun with BRISTLECONE_MIGRATION_SEEDS={','.join(map(str, self.seeds))}, or with one of them."
            pytest.fail("\n\n".join([*problems, rerun]), pytrace=False)

    async def move(self):
        """Plays the scripts while their namespace moves here and back, and returns the outcomes."""
        twin, migrate, new_name = self.moving, self.migrate, unique("returned")
        async with await self.connect(twin, self.temporal, migrate.namespace):
            await twin.play(Stage.BEFORE)
            await self.copy_despite_damage()
            self.log("copied")
        async with await self.connect(twin, self.cluster, migrate.namespace):
            await twin.play(Stage.FORWARDED)
            await migrate("verify")
            self.log("verified")
            await asyncio.gather(self.cut_over(), twin.play(Stage.CUTOVER))
            await migrate.until(lambda status: status["phase"] == "completed", "the end of the watch")
            await twin.each(lambda it: it.settle())
            await twin.play(Stage.HERE)
            self.log("played here")
            await self.export(new_name)
            self.log("exported")
        async with await self.connect(twin, self.temporal, new_name):
            await twin.play(Stage.BACK)
            outcomes = await twin.each(lambda it: it.outcome())
            self.log("read the outcomes")
        return outcomes

    async def copy_despite_damage(self):
        """The plan and the first copy must name the tie and each damaged entity, and nothing else."""
        migrate, by_type = self.migrate, {type(family): family for family in self.families}
        entities, faults = Entities(by_type[Damage].name), iter(by_type[Damage].faults)
        tie = "cross-namespace", f"workflow {by_type[Neighbors].name}"

        def names_all(report):
            # Which of the two names a history gets depends on its fault.
            found = [(name.replace("bad-history", "unreadable"), subject) for name, subject in blockers(report)]
            return sorted(found) == [tie, *(("unreadable", it) for it in entities.subjects(migrate.namespace))]

        with proxy(self.temporal) as source:
            entities.damage(source, lambda: getattr(grpc.StatusCode, next(faults), b"\xff"))
            report = await asyncio.to_thread(plan, migrate.namespace, source.address, "--rate=5000", code=2)
            assert names_all(report), report["findings"]
            self.log("planned")
            await asyncio.gather(migrate.start("--wait", via=source), self.moving.play(Stage.COPYING))
            await migrate.until(names_all, "the blockers")
            await migrate.start()

    async def cut_over(self):
        await self.migrate("cutover", *PATIENT, ALLOW, "--watch-for=1s")
        self.log("cut over")
        await self.moving.each(lambda it: it.after_cutover())

    async def export(self, new_name):
        flags = f"--temporal-address={self.temporal.address}", f"--temporal-namespace={new_name}", "--rate=5000"
        flags += f"--drain-timeout={TIMEOUT}s", f"--max-pause={TIMEOUT}s", "--restart-run-timeouts"
        try:
            await self.migrate("export", *flags)
        except AssertionError as refusal:
            # An export may refuse cron workflows by name. Their ids contain the word too, but after a hyphen.
            if " cron" not in str(refusal) or not any(it.name in str(refusal) for it in self.moving.crons):
                raise
            await asyncio.gather(*(it.stop() for it in self.moving.crons + self.staying.crons))
            await self.migrate("export", *flags)
        self.moving.application.is_turned_away = True
        await self.moving.each(lambda it: it.after_export())

    def problems_of(self, name, theirs, ours):
        for verb, twin in ("stayed", self.staying), ("moved", self.moving):
            if name in twin.failures:
                yield f"{name} failed in the twin that {verb}: {twin.failures[name]!r}"
        if name in theirs and name in ours:
            for key in theirs[name] | ours[name]:
                if (stayed := theirs[name].get(key)) != (moved := ours[name].get(key)):
                    yield f"{name} differs in the {key}:\n  stayed: {stayed}\n  moved:  {moved}"

    async def connect(self, twin, server, namespace):
        return twin.application.connected(await server.connect(namespace))

    def log(self, step):
        print(f"{time.monotonic() - self.began:5.1f} s: {step}")
