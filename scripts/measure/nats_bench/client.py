"""The commands of `nats` that make a load, and the figures in their output."""

import re
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from cases import LATENCY, OBJECT_PUT, Case

from scripts.shared.processes import Failure

MICROSECONDS = {"ns": 1e-3, "µs": 1, "ms": 1e3, "s": 1e6}


@dataclass
class Sample:
    rate: float
    p50_us: float | None = None
    p99_us: float | None = None
    # The processor time of all servers for each message.
    cpu_us: float = 0


def arguments(case: Case, count: int, address: str, folder: Path) -> list[str]:
    """The command line for a run of `count` messages. An object's file is made in `folder`."""
    command = ["nats", "--no-context", "--server", address]
    if case.command == LATENCY:
        load = f"--size {case.size} --rate {case.rate} --duration {count // case.rate}s"
        return [*command, LATENCY, "--server-b", address, *load.split()]
    if case.command == OBJECT_PUT:
        # It is one hole, so that reading it leaves the disk to the servers.
        with (folder / "object").open("wb") as file:
            file.truncate(count * case.size)
        return [*command, *OBJECT_PUT.split(), "bench", file.name, "--chunk-size", str(case.size), "--no-progress"]
    load = f"bench {case.command} {case.arguments} --clients {case.clients} --size {case.size} --msgs {count}"
    return [*command, *load.split(), "--no-progress"]


def latency_sample(output: str) -> Sample | None:
    rate = re.search(r"Actual Msgs/Sec: ([1-9]\d*)", output)
    p50, p99 = (re.search(rf"\b{it}: +([\d.]+)(ns|µs|ms|s)$", output, re.MULTILINE) for it in (50, 99))
    if not (rate and p50 and p99):
        return None
    return Sample(float(rate[1]), float(p50[1]) * MICROSECONDS[p50[2]], float(p99[1]) * MICROSECONDS[p99[2]])


def bench_sample(output: str) -> Sample | None:
    figures = output.partition(" stats: ")[2].replace(",", "")
    rate, p99 = re.match(r"([1-9]\d*) msgs/sec", figures), re.search(r"P99:? ([\d.]+)us", figures)
    return Sample(float(rate[1]), p99_us=float(p99[1]) if p99 else None) if rate else None


def await_sample(case: Case, count: int, process: subprocess.Popen[str], patience_s: float) -> Sample:
    """`process` has just been started. An object's time includes that start."""
    began = time.monotonic()
    try:
        output = process.communicate(timeout=patience_s)[0]
    except subprocess.TimeoutExpired as timeout:
        raise Failure(f"nats has not ended within {patience_s:.0f} s") from timeout
    if case.command == OBJECT_PUT:
        sample: Sample | None = Sample(count / (time.monotonic() - began))
    else:
        sample = latency_sample(output) if case.command == LATENCY else bench_sample(output)
    # It only logs some failures, and counts those messages too.
    trouble = re.search(r"^.*(error|time ?out|timed out|disconnected).*$", output, re.IGNORECASE | re.MULTILINE)
    if process.returncode or trouble or not sample:
        raise Failure(f"nats has failed: {trouble[0] if trouble else output[-1000:]}")
    return sample
