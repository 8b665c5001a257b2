"""Formats figures, and generates the pages' sections from the results of `compare` and `endurance`."""

OURS = "bristlecone"
# In the order of the columns.
NAMES = {
    OURS: "Bristlecone",
    "durable-starts": "Bristlecone, durable starts",
    "temporal": "Temporal on PostgreSQL",
    "restate": "Restate",
}
# Runs on one machine differ by about this factor.
NOISE = 1.2


def is_overloaded(step):
    """Returns whether orders failed or piled up. The margin covers those in flight at the ends of a short step."""
    finished = step["finished_per_second"] * step["seconds"]
    return step["failed"] + step["unfinished"] > 0 or finished < 0.9 * step["offered"] - 5


class Comparison:
    """The sweeps of `compare`. Each of the `SECTIONS` is a method that returns Markdown."""

    SECTIONS = ("orders_setup", "orders_overview", "orders_latency", "orders_calls", "orders_losses")

    def __init__(self, sweeps):
        self.sweeps = {(sweep["system"], sweep["sync_ms"]): sweep for sweep in sweeps}
        self.systems = [system for system in NAMES if any(sweep["system"] == system for sweep in sweeps)]
        self.disks = sorted({sweep["sync_ms"] for sweep in sweeps})

    def steps(self, system, sync_ms):
        """Returns the steps by their rates, or none if the system was not measured on that disk."""
        sweep = self.sweeps.get((system, sync_ms), {"steps": []})
        return {step["rate"]: step for step in sweep["steps"]}

    def orders_setup(self):
        sweeps = self.sweeps.values()
        versions = dict.fromkeys(sweep["version"] for sweep in sweeps)
        machines = dict.fromkeys(f"{sweep['cores']} cores ({sweep['cpu']})" for sweep in sweeps)
        text = f"Measured with {', '.join(versions)}, on {' and '.join(machines)}. Each figure is from one run."
        pollers = {(sweep["system"], sweep["pollers"]) for sweep in sweeps if sweep["pollers"]}
        return text + "".join(f" {NAMES[system]} had {count} pollers." for system, count in sorted(pollers))

    def orders_overview(self):
        """The README's table: a row for each system, on the slowest disk, at our two lowest rates."""
        sync_ms = max(self.disks)
        rates = list(self.steps(OURS, sync_ms))[:2]
        rows = []
        for system in self.systems:
            latencies = [self._cell(self.steps(system, sync_ms), rate) for rate in rates]
            peak = self._peak(system, sync_ms)
            rows.append([NAMES[system], *latencies, f"{number(peak)}/s" if peak else "not measured"])
        headings = [f"Median and p99 at {rate:g} orders/s" for rate in rates]
        return table([f"Syncs: {disk_name(sync_ms).lower()}", *headings, "Most orders finished"], rows)

    def orders_latency(self):
        rows = []
        for sync_ms in self.disks:
            rates = sorted({rate for system in self.systems for rate in self.steps(system, sync_ms)})
            rows += [[disk_name(sync_ms), f"{rate:,g}/s", *self._cells(sync_ms, rate)] for rate in rates]
        return table(["Syncs", "Offered", *(NAMES[system] for system in self.systems)], rows)

    def orders_calls(self):
        """The medians of the single calls, at the lowest of our rates."""
        calls = "start", "signal", "update", "query"
        rows = []
        for sync_ms in self.disks:
            rate = min(self.steps(OURS, sync_ms), default=None)
            for system in self.systems:
                if step := self.steps(system, sync_ms).get(rate):
                    medians = [latency(step[call]["p50"]) for call in calls]
                    rows.append([disk_name(sync_ms), f"{rate:g}/s", NAMES[system], *medians])
        return table(["Syncs", "Offered", "System", *(call.title() for call in calls)], rows)

    def orders_losses(self):
        rows = []
        for sync_ms in self.disks:
            for system in ("temporal", "restate"):
                for figure, factor in self._factors(system, sync_ms):
                    if factor > NOISE:
                        rows.append([disk_name(sync_ms), figure, NAMES[system], f"{factor:.1f} ×"])
        if not rows:
            return "No system was ahead by more than the noise."
        return table(["Syncs", "Figure", "Ahead", "By"], rows)

    def _factors(self, system, sync_ms):
        """Yields the factor by which another system is ahead in each figure that both have."""
        ours = self.steps(OURS, sync_ms)
        theirs = self.steps(system, sync_ms)
        for rate in sorted(ours.keys() & theirs.keys()):
            if not is_overloaded(ours[rate]) and not is_overloaded(theirs[rate]):
                for percentile, name in [("p50", "Median"), ("p99", "p99")]:
                    yield f"{name} at {rate:g}/s", ours[rate]["order"][percentile] / theirs[rate]["order"][percentile]
        if peak := self._peak(OURS, sync_ms):
            yield "Most orders finished", self._peak(system, sync_ms) / peak

    def _peak(self, system, sync_ms):
        return max((step["finished_per_second"] for step in self.steps(system, sync_ms).values()), default=0)

    def _cells(self, sync_ms, rate):
        return [self._cell(self.steps(system, sync_ms), rate) for system in self.systems]

    def _cell(self, steps, rate):
        if rate not in steps:
            is_beyond = any(lower < rate and is_overloaded(step) for lower, step in steps.items())
            return "overloaded" if is_beyond else "not measured"
        step = steps[rate]
        if is_overloaded(step):
            return f"overloaded: finishes {number(step['finished_per_second'])}/s"
        return f"{number(step['order']['p50'])}, {latency(step['order']['p99'])}"


def endurance_summary(result):
    """Returns a paragraph about a result of `endurance`."""
    percentiles = [interval["start"]["p99"] for interval in result["intervals"]]
    worst = None if None in percentiles else max(percentiles)
    join = result["join"]
    joined = "did not end" if join["ended"] is None else f"took {join['ended'] - join['began']:,} s"
    return (
        f"Measured with {result['version']}, on {result['cores']} cores ({result['cpu']}), with {result['runs']:,} "
        f"runs and {result['rate']:g} orders per second. Syncs: {disk_name(result['sync_ms']).lower()}. In the worst "
        f"of {len(percentiles)} periods of {result['interval']:g} s, the p99 of starts was {latency(worst)}. Of "
        f"{result['offered']:,} orders, {result['failed'] + result['unfinished']:,} failed or did not finish. "
        f"Meanwhile {result['expired_runs']:,} runs expired, {result['restore_points']:,} restore points were stored, "
        f"and the join {joined}."
    )


def disk_name(sync_ms):
    return f"{sync_ms:g} ms added" if sync_ms else "Fast"


def table(heading, rows):
    lines = [heading, ["---"] * len(heading), *rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)


def latency(milliseconds):
    """Formats a percentile, which is None if it falls on a call that never returned."""
    return "unfinished" if milliseconds is None else f"{number(milliseconds)} ms"


def number(value):
    """Formats a figure with two significant digits, or without a fraction if it is larger."""
    return f"{value:,.0f}" if value >= 9.95 else f"{value:#.2g}"
