"""Breaks the servers, disks and network of a JetStream cluster, and checks that nothing is lost.

Each scenario gets three new servers, in network namespaces of their own.

In the scenarios of the group `faults`, each server has a nats.py client. The clients publish to
replicated streams, repeat each message until it is acknowledged, consume with confirmed acks, and
read and compare-and-set the keys of a bucket. The checks:

- a majority goes on during a fault, and a server without one acknowledges nothing;
- each acknowledged message is delivered, undamaged, and a stream that keeps it has it once;
- no message comes again after its ack was confirmed;
- afterwards all servers are healthy, and their /jsz agree; each then leads, and all is read from it;
- the history of the bucket is linearizable, says Porcupine.

In the group `limits`, servers are slow or full, and the clients never repeat a request. Each of
these scenarios runs once, beside the bucket's clients, and is described at the end of this text.
Some measure times, and need a machine that is otherwise idle.

In the group `reads`, clients use a bucket with direct gets, puts and compare-and-set. Porcupine must
find their history linearizable with `trunkline.consistent_reads`, and must find a stale read without.

Prints a verdict and the figures of each scenario, and exits with 1 if a check fails. The stores and
logs are then kept, with the faults in `events.log`. BINARY can be nats-server too, unless the
scenario sets `memory_limit` or needs consistent reads.
"""

import argparse
import asyncio
import contextlib
import math
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from cluster import Cluster, Failure, Json, Machines, run
from scenarios import CASES, DISK_MIB, READS, SCENARIOS, Case, Scenario
from trial import Trial
from workload import Workload

from scripts.shared import processes
from scripts.shared.disks import hide_mounts

GROUPS = {
    "faults": list(SCENARIOS),
    "limits": [name for name, case in CASES.items() if case not in READS],
    "reads": [case.play.__name__ for case in READS],
}


def report_unexpected(loop: asyncio.AbstractEventLoop, context: Json) -> None:
    """After a reset, nats.py leaves the error in a task that it never awaits, and other tasks pending."""
    if not isinstance(context.get("exception"), ConnectionError | None):
        loop.default_exception_handler(context)


async def play(scenario: Scenario, rounds: int, load: Workload) -> None:
    await load.create()
    step = 1 if scenario.audits_each_round else rounds
    for first in range(0, rounds, step):
        async with load.running():
            for number in range(first, first + step):
                load.cluster.note(f"round {number}")
                await scenario.round(load, number)
                if load.findings:
                    break


async def play_case(case: Case, load: Workload) -> None:
    trial = Trial(load)
    async with trial.with_history() if case.has_history else contextlib.nullcontext():
        await case.play(trial)
    load.cluster.check_processes()
    if load.findings:
        raise Failure(f"{len(load.findings)} findings")


async def try_scenario(name: str, rounds: int, options: argparse.Namespace, folder: Path) -> bool:
    """Returns whether all checks have passed."""
    asyncio.get_running_loop().set_exception_handler(report_unexpected)
    scenario, case = SCENARIOS.get(name), CASES.get(name)
    title, began = f"{time.strftime('%T')} {name:15}", time.monotonic()
    cluster = Cluster(options.binary, folder, case.machines if case else Machines())
    load = Workload(cluster, bool(scenario and scenario.has_memory_stream))
    has_small_disks = scenario and scenario.has_small_disks
    for server in cluster.servers:
        if name == "upgrade" and options.upgrade_from:
            server.program = options.upgrade_from
        if has_small_disks:
            run(f"mount -t tmpfs -o size={DISK_MIB}m disk", server.store)
    try:
        cluster.start(*cluster.servers)
        await cluster.await_health()
        await (play(scenario, rounds, load) if scenario else play_case(CASES[name], load))
        summary = f", {rounds} rounds, {load.summary()}" if scenario else ""
        print(f"{title} ok     {time.monotonic() - began:.0f} s{summary}", *load.figures, sep="\n    ", flush=True)
        return True
    except (Failure, processes.Failure, subprocess.TimeoutExpired) as failure:
        cluster.note("\n".join([f"FAILED: {failure}", *load.findings]))
        verdict = f"{title} FAILED {time.monotonic() - began:.0f} s, {failure}"
        print(verdict, *load.figures, *load.findings[:5], sep="\n    ", flush=True)
        return False
    finally:
        for server in cluster.servers:
            server.kill()
        for server in cluster.servers:
            if server.disk:
                server.disk.close()
            if has_small_disks:
                (server.store / "ballast").unlink(missing_ok=True)
                shutil.copytree(server.store, server.store.with_suffix(".copy"))
                run("umount --lazy", server.store)
        for wire in load.wires:
            wire.close()
        for client in load.clients:
            await client.close()


def program(name: str) -> str:
    if path := shutil.which(name):
        return os.path.abspath(path)
    raise argparse.ArgumentTypeError(f"{name} is no program")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "scripts/replica-chaos",
        description=__doc__,
        epilog="\n".join(f"{name:16} {case.play.__doc__}" for name, case in CASES.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("binary", metavar="BINARY", type=program)
    parser.add_argument(
        "--scenarios",
        type=lambda text: [name for word in text.split(",") for name in GROUPS.get(word, [word])],
        default=[*SCENARIOS, *CASES],
        help=f"names or groups; default: faults,limits,reads; the faults are {', '.join(SCENARIOS)}",
    )
    parser.add_argument(
        "--kills", type=int, default=200, help="rounds of the kill scenarios together; default: %(default)s"
    )
    parser.add_argument(
        "--rounds", type=int, default=4, help="rounds of each other fault; default: %(default)s"
    )
    parser.add_argument(
        "--upgrade-from", metavar="BINARY", type=program, help="the program that `upgrade` begins with"
    )
    options = parser.parse_args()
    if unknown := set(options.scenarios) - {*SCENARIOS, *CASES}:
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    if min(options.kills, options.rounds) < 1:
        parser.error("--kills and --rounds must be at least 1")
    if os.geteuid():
        parser.error("needs root, for namespaces")
    return options


def main() -> None:
    options = parse_options()
    hide_mounts()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    folder = Path(tempfile.mkdtemp(prefix="replica-chaos-"))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(f"Stopped. The logs are in {folder}"))
    killers = [name for name in options.scenarios if name in SCENARIOS and SCENARIOS[name].is_kill]
    for number, name in enumerate(options.scenarios):
        logs = folder / f"{number}-{name}"
        logs.mkdir()
        rounds = math.ceil(options.kills / len(killers)) if name in killers else options.rounds
        if asyncio.run(try_scenario(name, rounds, options, logs)):
            shutil.rmtree(logs)
    if any(folder.iterdir()):
        sys.exit(f"The logs are in {folder}")
    folder.rmdir()


if __name__ == "__main__":
    main()
