"""Breaks the servers, disks and network of a JetStream cluster, and checks that nothing is lost.

Each scenario gets three new servers, in network namespaces of their own. Each server has a nats.py
client. The clients publish to replicated streams, repeat each message until it is acknowledged,
consume with confirmed acks, and read and compare-and-set the keys of a bucket. The checks:

- a majority goes on during a fault, and a server without one acknowledges nothing;
- each acknowledged message is delivered, undamaged, and a stream that keeps it has it once;
- no message comes again after its ack was confirmed;
- afterwards all servers are healthy, and their /jsz agree; each then leads, and all is read from it;
- the history of the bucket is linearizable, says Porcupine.

Prints a line for each scenario, and exits with 1 if a check fails. The stores and logs are then
kept, with the faults in `events.log`. BINARY can be nats-server too.
"""

import argparse
import asyncio
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from cluster import Cluster, Failure, Json, hide_mounts, run
from scenarios import DISK_MIB, SCENARIOS, Scenario
from workload import Workload


def report_unexpected(loop: asyncio.AbstractEventLoop, context: Json) -> None:
    """After a reset, nats.py leaves the error in a task that it never awaits, and other tasks pending."""
    if not isinstance(context.get("exception"), ConnectionError | None):
        loop.default_exception_handler(context)


async def play(scenario: Scenario, rounds: int, load: Workload) -> None:
    asyncio.get_running_loop().set_exception_handler(report_unexpected)
    load.cluster.start(*load.cluster.servers)
    await load.cluster.await_health()
    await load.create()
    step = 1 if scenario.audits_each_round else rounds
    for first in range(0, rounds, step):
        async with load.running():
            for number in range(first, first + step):
                load.cluster.note(f"round {number}")
                await scenario.round(load, number)
                if load.findings:
                    break


async def try_scenario(name: str, rounds: int, options: argparse.Namespace, folder: Path) -> bool:
    """Returns whether all checks have passed."""
    scenario, began = SCENARIOS[name], time.strftime("%T")
    cluster = Cluster(options.binary, folder)
    load = Workload(cluster, scenario.has_memory_stream)
    for server in cluster.servers:
        if name == "upgrade" and options.upgrade_from:
            server.program = options.upgrade_from
        if scenario.has_small_disks:
            run(f"mount -t tmpfs -o size={DISK_MIB}m disk", server.store)
    try:
        await play(scenario, rounds, load)
        print(f"{began} {name:13} ok     {rounds} rounds, {load.summary()}", flush=True)
        return True
    except (Failure, subprocess.TimeoutExpired) as failure:
        cluster.note("\n".join([f"FAILED: {failure}", *load.findings]))
        print(f"{began} {name:13} FAILED {failure}", *load.findings[:5], sep="\n    ", flush=True)
        return False
    finally:
        for server in cluster.servers:
            server.kill()
            if scenario.has_small_disks:
                (server.store / "ballast").unlink(missing_ok=True)
                shutil.copytree(server.store, server.store.with_suffix(".copy"))
                run("umount --lazy", server.store)
        for client in load.clients:
            await client.close()


def program(name: str) -> str:
    if path := shutil.which(name):
        return os.path.abspath(path)
    raise argparse.ArgumentTypeError(f"{name} is no program")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "scripts/replica-chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", metavar="BINARY", type=program)
    parser.add_argument(
        "--scenarios",
        type=lambda text: text.split(","),
        default=list(SCENARIOS),
        help="default: " + ", ".join(SCENARIOS),
    )
    parser.add_argument(
        "--kills", type=int, default=200, help="rounds of the kill scenarios together; default: %(default)s"
    )
    parser.add_argument(
        "--rounds", type=int, default=4, help="rounds of each other scenario; default: %(default)s"
    )
    parser.add_argument(
        "--upgrade-from", metavar="BINARY", type=program, help="the program that `upgrade` begins with"
    )
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    if min(options.kills, options.rounds) < 1:
        parser.error("--kills and --rounds must be at least 1")
    if os.geteuid():
        parser.error("needs root, for namespaces")
    return options


def main() -> None:
    options = parse_options()
    hide_mounts()
    folder = Path(tempfile.mkdtemp(prefix="replica-chaos-"))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(f"Stopped. The logs are in {folder}"))
    killers = sum(SCENARIOS[name].is_kill for name in options.scenarios)
    for number, name in enumerate(options.scenarios):
        logs = folder / f"{number}-{name}"
        logs.mkdir()
        rounds = math.ceil(options.kills / killers) if SCENARIOS[name].is_kill else options.rounds
        if asyncio.run(try_scenario(name, rounds, options, logs)):
            shutil.rmtree(logs)
    if any(folder.iterdir()):
        sys.exit(f"The logs are in {folder}")
    folder.rmdir()


if __name__ == "__main__":
    main()
