"""Runs the brokers of one job in turns."""

import contextlib
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field

from bench import Bench
from brokers import BROKERS
from jobs import JOBS, Figures, Run

from scripts.shared.processes import Failure


@dataclass
class Result:
    """What a broker has done in a job. After a failure, it has no runs."""

    runs: list[Figures] = field(default_factory=list)
    failure: str | None = None


def measure(job: str, brokers: list[str], rounds: int, bench: Bench) -> dict[str, Result]:
    """Every other round runs backwards (A B, B A), so that a drift of the machine favours none."""
    results = {name: Result() for name in brokers if job in BROKERS[name].jobs}
    ready: dict[str, Run] = {}

    @contextlib.contextmanager
    def noting_failure(name: str) -> Iterator[None]:
        try:
            yield
        except (Failure, OSError) as failure:
            print(f"{job}, {name} has failed: {failure}", file=sys.stderr)
            results[name] = Result(failure=str(failure))
            ready.pop(name, None)

    with contextlib.ExitStack() as stack:
        for name in results:
            print(f"{job}, {name}: preparing", file=sys.stderr)
            with noting_failure(name):
                ready[name] = stack.enter_context(BROKERS[name].ready_for(JOBS[job], bench))
        for turn in range(rounds):
            for name in list(reversed(ready) if turn % 2 else ready):
                # A run must not pay for what the one before has left unwritten.
                os.sync()
                with noting_failure(name):
                    figures = ready[name]()
                    results[name].runs.append(figures)
                    said = f"{figures.messages_per_s:,.0f} a second, {figures.cpu_ns_per_message:,.0f} ns each"
                    print(f"{job}, {name}, round {turn + 1}: {said}", file=sys.stderr)
    return results
