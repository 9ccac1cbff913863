"""Compares Trunkline with nats-server under the official `nats bench`, and prints Markdown tables.

The sides are
  nats-server  with its defaults, so it does not wait for a flush,
  baseline     the program of --baseline with its defaults,
  flushed      BROKER with its defaults, and
  written      BROKER with `jetstream { durability: written }`.

They take turns in mirrored order (ABC CBA). A cell has the median and the range of each round's
ratio to the first side, and the median of the messages per second. Clients connect to the leader.

The floor is the rate of clients that each need one round trip and one flush for a message. The
round trip is that of one client to a stream in memory with as many replicas, on the fastest side.
The flush is a direct, synchronous overwrite of 4 KiB, and is measured in each round. For large
messages, the floor is the rate at which the disk takes direct, synchronous writes of 1 MiB.

Stores and images lie below TMPDIR. The exit code is 1 if a case has failed.
"""

import argparse
import contextlib
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import storage
import table
from cases import CASES, GROUPS, ROUND_TRIP, Case
from client import Sample
from sides import Side

from scripts.shared.disks import hide_mounts
from scripts.shared.processes import Failure

SCRIPTS = Path(__file__).resolve().parents[2]
# What each side adds to the block `jetstream`.
SIDES = {"nats-server": "", "baseline": "", "flushed": "", "written": "durability: written"}
# Trunkline writes the last messages to their segments some seconds after their acks.
LATE_WRITES_S = 7


def measure_round_trip_s(side: Side, seconds: float) -> float:
    count = side.calibrate(ROUND_TRIP, seconds / 5)
    return 1 / statistics.median(side.run(ROUND_TRIP, count).rate for _ in range(3))


def measure_written_bytes(case: Case, counts: dict[Side, int]) -> None:
    """Prints a row from one more run, whose streams stay until all of their bytes are written."""
    assert case.stream
    before = {}
    for side, count in counts.items():
        side.create_stream(case.stream)
        before[side] = side.written_bytes()
        side.bench(case, count)
    time.sleep(LATE_WRITES_S)
    ratios = ((side.written_bytes() - before[side]) / (count * case.size) for side, count in counts.items())
    table.print_row(["the same, bytes written per byte", *(f"{ratio:.2f}" for ratio in ratios), ""])


def measure_case(case: Case, sides: list[Side], round_trip_s: float, options: argparse.Namespace) -> bool:
    """Prints the rows of the case. Returns whether all runs have succeeded."""
    samples: dict[str, list[Sample]] = {side.name: [] for side in sides}
    counts, flushes_s, disk_rates = {}, [], []
    try:
        for side in sides:
            counts[side] = side.calibrate(case, options.seconds)
        for number in range(options.rounds):
            for side in reversed(sides) if number % 2 else sides:
                samples[side.name].append(side.run(case, counts[side]))
            if case.waits:
                flushes_s.append(storage.measure_flush_s(side.disks[0]))
            if case.is_large:
                disk_rates.append(storage.measure_bytes_a_second(side.disks[0]))
    except Failure as failure:
        table.print_row([case.title, *("failed" if it is side else "" for it in sides), ""])
        print(f"{side.name}: {failure}", file=sys.stderr)
        return False
    if case.is_large:
        # Replicas in plain folders share one disk.
        bytes_on_disk = case.size * (len(side.disks) if options.disk == "here" else 1)
        about = f"{statistics.median(disk_rates) / 1e6:,.0f} MB/s"
        table.print_case(case, samples, [it / bytes_on_disk for it in disk_rates], about)
        measure_written_bytes(case, counts)
    elif case.waits:
        about = f"{round_trip_s * 1e6:,.0f} + {statistics.median(flushes_s) * 1e6:,.0f} µs"
        table.print_case(case, samples, [case.clients / (round_trip_s + it) for it in flushes_s], about)
    else:
        table.print_case(case, samples, [], "")
    return True


def measure_table(replicas: int, options: argparse.Namespace) -> int:
    """Gives the number of cases that have failed."""
    cases = [CASES[name] for name in options.cases if replicas == 1 or CASES[name].stream]
    if not cases:
        return 0
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nats-bench-")))
        disks = [stack.enter_context(storage.mounted(options.disk, folder / f"disk{it}")) for it in range(replicas)]
        programs = {"nats-server": "nats-server", "baseline": options.baseline}
        sides = []
        for name in options.sides:
            sides.append(Side(name, programs.get(name, options.broker), SIDES[name], disks, options.seconds))
            stack.callback(sides[-1].kill)
            sides[-1].start()
        round_trip_s, failures = 0.0, 0
        if any(case.waits for case in cases):
            round_trip_s = min(measure_round_trip_s(side, options.seconds) for side in sides)
        print("\nOne server:\n" if replicas == 1 else "\nThree replicas:\n")
        table.print_head(options.sides)
        for case in cases:
            failures += not measure_case(case, sides, round_trip_s, options)
            for side in sides:
                side.delete_stream()
        return failures


def list_of(known: Iterable[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        names = list(dict.fromkeys(text.split(",")))
        if unknown := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is none of {', '.join(known)}")
        return names

    return parse


def program(text: str) -> str:
    if not (found := shutil.which(text)):
        raise argparse.ArgumentTypeError(f"{text} is no program")
    return os.path.abspath(found)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "scripts/nats-bench", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    groups = ", ".join(f"{name} ({', '.join(cases)})" for name, cases in GROUPS.items() if name != "all")
    cases = f"{groups}, or all; default: table"
    disks = "; ".join(f"{name}: {about}" for name, about in storage.DISKS.items())
    parser.add_argument("broker", metavar="BROKER", type=program, help="a release build")
    parser.add_argument("--baseline", metavar="PATH", type=program, help="a further server to compare")
    parser.add_argument("--cases", type=list_of([*GROUPS, *CASES]), default="table", help=f"with commas: {cases}")
    parser.add_argument("--sides", type=list_of(SIDES), help="with commas, and the reference first; default: all")
    parser.add_argument("--replicas", type=list_of(["1", "3"]), default="1,3", help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=1, help="about how long a run takes; default: %(default)s")
    parser.add_argument("--disk", choices=storage.DISKS, default="here", help=f"{disks}; default: %(default)s")
    options = parser.parse_args()
    options.cases = list(dict.fromkeys(case for name in options.cases for case in GROUPS.get(name, [name])))
    options.sides = options.sides or [side for side in SIDES if side != "baseline" or options.baseline]
    if ("baseline" in options.sides) != bool(options.baseline):
        parser.error("the side baseline and --baseline need each other")
    if options.rounds < 1 or not options.seconds > 0:
        parser.error("--rounds and --seconds must be positive")
    if options.disk != "here" and os.geteuid():
        parser.error("this disk needs root, for loop devices")
    return options


def output_of(*command: str | Path) -> str:
    """The last line. Installers print their progress before it."""
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip().rpartition("\n")[2]


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Stopped."))
    versions = [output_of(options.broker, "--version"), "nats " + output_of(SCRIPTS / "nats-cli", "--optimised")]
    if "nats-server" in options.sides:
        versions.append(output_of(SCRIPTS / "nats-server"))
    if options.disk == "slow":
        output_of(SCRIPTS / "debian-packages", "python3-fuse")
    if options.disk != "here":
        hide_mounts()
    print(f"{', '.join(versions)}; {len(os.sched_getaffinity(0))} cores; {storage.DISKS[options.disk]}.")
    print(f"Rounds: {options.rounds}, with runs of about {options.seconds:g} s.", flush=True)
    return 1 if sum(measure_table(int(replicas), options) for replicas in options.replicas) else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (Failure, OSError, subprocess.CalledProcessError) as failure:
        sys.exit(f"scripts/nats-bench: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
