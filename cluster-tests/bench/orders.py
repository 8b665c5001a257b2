"""The benchmarks `compare` and `pair`, which place orders in an open loop."""

import json
import math
import statistics
from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

import systems
from disk import Disk
from tables import is_overloaded, latency, number, table

# Enough to keep the servers busy, and few enough that no backlog slows them down.
IN_FLIGHT = 256
HIGHEST = "highest"
DURABLE_STARTS = systems.Configuration("durable", settings={"bristlecone.durableWorkflowTaskStarts": "true"})
# The tables compare latencies at the rates that the systems have in common.
RATES = (10, 50, 100, 150, 200, 300, 450, 700, 1_000, 1_500, 2_500)
LOW_RATES = (5, 10, 15, 20, 30, *RATES[1:])
# Below this rate, a step lasts twice as long, so that its p99 is not the slowest order.
SPARSE_RATE = 20


class Contender(NamedTuple):
    # Takes a `Disk` and the options, and returns the context manager of a `System`.
    start: Callable
    rates: tuple[int, ...]
    # Words for scripts/bench.
    needs: tuple[str, ...]


CONTENDERS = {
    "bristlecone": Contender(lambda disk, _: systems.bristlecone(disk), RATES, ("server", "temporal_generator")),
    "durable-starts": Contender(
        lambda disk, _: systems.bristlecone(disk, DURABLE_STARTS), RATES, ("server", "temporal_generator")
    ),
    "temporal": Contender(
        lambda disk, options: systems.temporal_on_postgres(disk, options.temporal_shards),
        LOW_RATES,
        ("newer_temporal", "postgres", "temporal_cli", "temporal_generator"),
    ),
    "restate": Contender(
        lambda disk, _: systems.restate(disk), RATES, ("restate", "restate_generator", "network_namespaces")
    ),
}


def compare(options):
    """Raises the rate on each system and disk until it is overloaded, and saves each such sweep when it ends."""
    for sync_ms in options.sync_ms:
        for name in options.systems:
            contender = CONTENDERS[name]
            with contender.start(Disk(sync_ms), options) as system:
                print(f"{name}, with {sync_ms:g} ms added to each sync: {system.version}")
                steps = sweep(system, options.rates or contender.rates, options)
            setup = {"version": system.version, "pollers": options.pollers} | systems.machine()
            save(options.results, {"system": name, "sync_ms": sync_ms, **setup, "steps": steps})


def sweep(system, rates, options):
    warm_up(system, rates[0], options)
    steps = []
    for rate in rates:
        seconds = options.seconds * (2 if rate < SPARSE_RATE else 1)
        steps.append(measure(system, rate, seconds, options))
        print(f"  {describe(steps[-1])}")
        # The unfinished orders would disturb a further step.
        if is_overloaded(steps[-1]):
            break
    return steps


def save(path, new):
    """Adds a sweep to a file of results, in place of any earlier one of the same system and disk."""
    sweeps = json.loads(path.read_text()) if path.exists() else []
    by_key = {(each["system"], each["sync_ms"]): each for each in [*sweeps, new]}
    write_json(path, [by_key[key] for key in sorted(by_key)])


def pair(options):
    """Measures configurations of Bristlecone in turn, and prints the medians of the rounds."""
    configurations = options.configurations
    if len({each.name for each in configurations}) < len(configurations):
        raise SystemExit("each configuration needs a name of its own")
    for configuration in configurations:
        configuration.check()

    rounds = defaultdict(list)
    for sync_ms in options.sync_ms:
        for count in range(options.rounds):
            # Reversing the order cancels a steady drift in the machine's speed.
            for configuration in reversed(configurations) if count % 2 else configurations:
                with systems.bristlecone(Disk(sync_ms), configuration) as system:
                    warm_up(system, RATES[0], options)
                    for rate in options.rates:
                        step = measure(system, rate, options.seconds, options)
                        print(f"{configuration.name}, syncs +{sync_ms:g} ms, {describe(step)}")
                        rounds[sync_ms, rate, configuration.name].append(step)

    rows = []
    for sync_ms in options.sync_ms:
        for rate in options.rates:
            first = medians(rounds[sync_ms, rate, configurations[0].name])
            for configuration in configurations:
                figures = medians(rounds[sync_ms, rate, configuration.name])
                cells = map(relative, figures, first, strict=True)
                rows.append([f"+{sync_ms:g} ms", rate, configuration.name, *cells])
    print()
    print(table(["Syncs", "Rate", "Configuration", "Median (ms)", "p99 (ms)", "Finished/s", "Server CPU-ms"], rows))


def medians(steps):
    """Returns the medians of the figures that `pair` prints. A figure that a step does not have counts as infinite."""
    figures = [
        (step["order"]["p50"], step["order"]["p99"], step["finished_per_second"], step.get("server_cpu_ms"))
        for step in steps
    ]
    columns = zip(*figures, strict=True)
    return [statistics.median(math.inf if value is None else value for value in column) for column in columns]


def relative(value, first):
    """Formats a figure with its difference from that of the first configuration."""
    if math.isinf(value):
        return "unfinished"
    if value == first or not 0 < first < math.inf:
        return number(value)
    return f"{number(value)} ({100 * (value / first - 1):+.0f} %)"


def warm_up(system, rate, options):
    """Not recorded: connections, caches and shards are cold after a start."""
    if options.warmup:
        system.generate(*arguments(system, rate, options.warmup, options), "--warmup=0s")


def measure(system, rate, seconds, options):
    """Returns the load generator's summary of one step. `rate` is in orders per second, or `HIGHEST`."""
    before = system.disk.delayed()
    [step] = system.generate(*arguments(system, rate, seconds, options), f"--warmup={seconds / 5}s")
    return {"rate": rate, "seconds": seconds} | step | verify_delays(system.disk, before, step)


def arguments(system, rate, seconds, options):
    load = f"--in-flight={IN_FLIGHT}" if rate == HIGHEST else f"--rate={rate}"
    flags = [load, f"--duration={seconds}s", f"--drain={options.drain}s", f"--nodes={system.nodes}"]
    if options.pollers and system.generator == "temporal":
        flags.append(f"--pollers={options.pollers}")
    return ["orders", *flags]


def verify_delays(disk, before, step):
    """Exits unless the starts of a step waited for delayed syncs. `before` is an earlier result of `disk.delayed`."""
    if not disk.sync_ms:
        return {}
    syncs, milliseconds = (now - then for now, then in zip(disk.delayed(), before, strict=True))
    if syncs == 0:
        raise SystemExit("no sync was delayed: the system does not call fsync or fdatasync")
    fastest = step["start"]["min"]
    if fastest is not None and fastest < disk.sync_ms:
        raise SystemExit(f"a start was acknowledged after {fastest} ms, so it did not wait for a delayed sync")
    return {"delayed_syncs": syncs, "mean_delay_ms": round(milliseconds / syncs, 2)}


def describe(step):
    order = step["order"]
    text = f"rate {step['rate']}: median {latency(order['p50'])}, p99 {latency(order['p99'])}"
    text += f", {number(step['finished_per_second'])} finished/s"
    if "server_cpu_ms" in step:
        text += f", {number(step['server_cpu_ms'])} server CPU-ms each"
    if "delayed_syncs" in step:
        text += f", {step['delayed_syncs']:,} syncs held for {step['mean_delay_ms']} ms"
    if step["unfinished"]:
        text += f", {step['unfinished']:,} unfinished"
    if step["failed"]:
        text += f", {step['failed']:,} failed ({step['first_failure']})"
    return text


def write_json(path, document):
    """Replaces a file, or leaves it as it was. Lists have one item on each line."""
    new = path.with_name(f"{path.name}.new")
    new.write_text(json.dumps(document).replace("[{", "[\n{").replace("}, {", "},\n{") + "\n")
    new.replace(path)
