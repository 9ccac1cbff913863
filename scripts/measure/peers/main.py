"""Measures Trunkline beside other brokers, each in the jobs that it shares with Trunkline.

  pubsub       one publisher and one subscriber
  requests     64 clients with one request at a time
  flushed      one publisher stores messages, which are acknowledged after a flush
  unflushed    the same without waiting for a flush
  replay       one client reads stored messages
  flushed-3    `flushed` with three replicas
  unflushed-3  `unflushed` with three replicas

The table has the medians of messages a second, and of the broker's processor time for each.
bench-harness/docs/field.md has the settings and methods.

Missing brokers come from Debian, Maven and PyPI. They listen on free ports of 127.0.0.1, and store
below TMPDIR, which needs about 10 GB. The exit code is 1 if a broker has failed.
"""

import argparse
import dataclasses
import json
import os
import shutil
import signal
import sys
from collections.abc import Callable, Collection
from pathlib import Path

import install
import table
import turns
from bench import Bench
from brokers import BROKERS
from jobs import JOBS

from scripts.shared.processes import Failure

ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def some_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def names(text: str) -> list[str]:
        if not set(text.split(",")) <= set(known):
            raise argparse.ArgumentTypeError(f"must be some of {','.join(known)}")
        return list(dict.fromkeys(text.split(",")))

    return names


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError("must be a whole number above 0")
    return int(text)


def program(name: str) -> str:
    """A program runs in its own directory, so its path must be absolute."""
    if path := shutil.which(name):
        return os.path.abspath(path)
    raise argparse.ArgumentTypeError(f"{name} is not a program")


def new_file(name: str) -> Path:
    if Path(name).is_dir() or not os.access(Path(name).parent, os.W_OK):
        raise argparse.ArgumentTypeError(f"cannot write {name}")
    return Path(name)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/field", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--jobs", type=some_of(JOBS), default=list(JOBS), help="names with commas: all")
    parser.add_argument("--brokers", type=some_of(BROKERS), default=list(BROKERS), help=",".join(BROKERS))
    parser.add_argument("--rounds", type=positive, default=5, help="runs of each broker in each job: 5")
    parser.add_argument("--trunkline", type=program, help="its program: a new release build")
    parser.add_argument("--bench", type=program, help="trunkline-bench: a new release build")
    parser.add_argument("--json", type=new_file, metavar="FILE", help="keeps the figures of each run")
    options = parser.parse_args()
    options.jobs = [job for job in options.jobs if any(job in BROKERS[name].jobs for name in options.brokers)]
    if not options.jobs:
        parser.error("these brokers have none of these jobs")
    return options


def leave(number: int, _: object) -> None:
    """The exit ends all programs and removes their files. A second signal must not disturb that."""
    for each in ENDING_SIGNALS:
        signal.signal(each, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> int:
    options = parse_options()
    for number in ENDING_SIGNALS:
        signal.signal(number, leave)
    # Debian has Mosquitto there.
    os.environ["PATH"] += ":/usr/sbin"
    for name in options.brokers:
        for need in BROKERS[name].needs:
            need()
    trunkline = options.trunkline or install.release("trunkline")
    bench = Bench(options.bench or install.release("trunkline-bench"), trunkline)
    results = {}
    for job in options.jobs:
        results[job] = turns.measure(job, options.brokers, options.rounds, bench)
        if options.json:
            options.json.write_text(json.dumps(results, default=dataclasses.asdict, indent=2) + "\n")
    print(table.markdown(results, options.brokers))
    return int(any(result.failure for each in results.values() for result in each.values()))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (Failure, OSError) as failure:
        sys.exit(str(failure))
