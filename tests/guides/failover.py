"""Runs the manual's JetStream examples on three replicas, while their streams' leaders are killed.

The publisher and the worker are the functions printed in the manual, which get no further error
handling here. Each workload keeps a ledger, and compares it with the stream at the end.
`scripts/docs/guides-check --failover` starts this file with the client libraries of tests/clients.
"""

import argparse
import asyncio
import itertools
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import nats
from nats.aio.client import Client
from nats.errors import NoRespondersError
from nats.js import JetStreamContext
from nats.js.api import RetentionPolicy
from nats.js.errors import APIError, KeyWrongLastSequenceError, NoStreamResponseError
from run import programs_of

from scripts.shared.kills import await_health, leader_of, report, settings_by_name
from scripts.shared.processes import PATIENCE_S, Broker, Failure

CLIENTS = 8
OUTCOME_UNKNOWN = 10051
# Each kill comes after this many further operations, so that it finds the clients busy.
OPERATIONS_PER_KILL = 200


@dataclass
class Run:
    """One workload on one stream."""

    js: JetStreamContext
    is_over: bool = False
    numbers: Iterator[int] = field(default_factory=itertools.count)
    # The operations that the clients were told are complete.
    ledger: list[str] = field(default_factory=list)


def printed(page: str, name: str) -> Any:
    """A function of the page's first program."""
    names: dict[str, Any] = {}
    exec(programs_of(page)[0].code.replace("asyncio.run(main())", ""), names)  # noqa: S102
    return names[name]


def differences(stored: list[str], ledger: list[str]) -> list[str]:
    missing = Counter(ledger) - Counter(stored)
    surplus = Counter(stored) - Counter(ledger)
    return [f"{name} is missing" for name in missing] + [f"{name} is stored too often" for name in surplus]


async def publish_with_usual_retries(js: JetStreamContext, subject: str, payload: bytes, message_id: str) -> Any:
    """A publisher written for nats-server, which retries only timeouts and "no responders"."""
    while True:
        try:
            return await js.publish(subject, payload, headers={"Nats-Msg-Id": message_id})
        except (TimeoutError, NoStreamResponseError):
            await asyncio.sleep(0.05)


class Publishers:
    stream = "PAYMENTS"

    def __init__(self) -> None:
        self.functions = [printed("docs/building/exactly-once.md", "publish_once"), publish_with_usual_retries]
        self.sequences: dict[str, int] = {}

    async def create(self, run: Run) -> None:
        await run.js.add_stream(name=self.stream, subjects=["payments.>"], duplicate_window=600, num_replicas=3)

    async def client(self, run: Run, index: int) -> None:
        publish = self.functions[index % len(self.functions)]
        while not run.is_over:
            name = f"payment-{next(run.numbers)}"
            ack = await publish(run.js, "payments.received", name.encode(), name)
            self.sequences[name] = ack.seq
            run.ledger.append(name)

    async def faults(self, run: Run) -> list[str]:
        state = (await run.js.stream_info(self.stream)).state
        messages = [await run.js.get_msg(self.stream, sequence) for sequence in range(1, state.last_seq + 1)]
        stored = [(message.data or b"").decode() for message in messages]
        faults = differences(stored, run.ledger)
        for sequence, name in enumerate(stored, 1):
            if self.sequences.get(name) != sequence:
                faults.append(f"{name} is number {sequence}, but its ack said {self.sequences.get(name)}")
        return faults


class Workers:
    stream = "JOBS"

    def __init__(self) -> None:
        self.work = printed("docs/building/work-queues.md", "work")
        self.next_job = printed("docs/building/work-queues.md", "next_job")
        self.published: list[str] = []

    async def create(self, run: Run) -> None:
        retention = RetentionPolicy.WORK_QUEUE
        await run.js.add_stream(name=self.stream, subjects=["jobs.>"], retention=retention, num_replicas=3)
        await run.js.add_consumer(self.stream, durable_name="workers", ack_wait=2)
        self.queues = [await run.js.pull_subscribe_bind("workers", stream=self.stream) for _ in range(CLIENTS)]

    async def client(self, run: Run, index: int) -> None:
        while not run.is_over:
            name = f"job-{next(run.numbers)}"
            await publish_with_usual_retries(run.js, "jobs.resize", name.encode(), name)
            self.published.append(name)
            await self.take_job(run, index)

    async def take_job(self, run: Run, index: int) -> None:
        # A job that was delivered twice leaves a worker without one.
        try:
            async with asyncio.timeout(6):
                message = await self.next_job(self.queues[index])
        except TimeoutError:
            return

        name = message.data.decode()
        run.ledger.append(name)
        await self.work(message)

    async def faults(self, run: Run) -> list[str]:
        async with asyncio.timeout(PATIENCE_S):
            while (await run.js.stream_info(self.stream)).state.messages:
                await asyncio.gather(*(self.take_job(run, index) for index in range(CLIENTS)))
        # A job may run twice, but each must run.
        return differences(list(set(run.ledger)), self.published)


class Updaters:
    """Each update appends a name to one of a few keys, by compare-and-set."""

    stream = "KV_stock"
    keys = ("a", "b", "c", "d")

    async def create(self, run: Run) -> None:
        self.bucket = await run.js.create_key_value(bucket="stock", replicas=3)
        for key in self.keys:
            await self.bucket.put(key, b"")

    async def client(self, run: Run, index: int) -> None:
        while not run.is_over:
            name = f"update-{next(run.numbers)}"
            while not await self.try_append(self.keys[index % len(self.keys)], name):
                await asyncio.sleep(0.001)
            run.ledger.append(name)

    async def try_append(self, key: str, name: str) -> bool:
        try:
            entry = await self.bucket.get(key)
            names = (entry.value or b"").decode().split()
            # An attempt without a definite answer may have taken effect.
            if name not in names:
                await self.bucket.update(key, " ".join([*names, name]).encode(), last=entry.revision)
        except (TimeoutError, NoRespondersError, NoStreamResponseError, KeyWrongLastSequenceError):
            return False
        except APIError as error:
            if error.err_code != OUTCOME_UNKNOWN and error.code != 503:
                raise
            return False
        return True

    async def faults(self, run: Run) -> list[str]:
        stored = []
        for key in self.keys:
            message = await run.js.get_last_msg(self.stream, f"$KV.stock.{key}")
            stored += (message.data or b"").decode().split()
        return differences(stored, run.ledger)


Workload = Publishers | Workers | Updaters


async def await_progress(run: Run) -> None:
    goal = len(run.ledger) + OPERATIONS_PER_KILL
    async with asyncio.timeout(PATIENCE_S):
        while len(run.ledger) < goal:
            await asyncio.sleep(0.01)


async def kill_leaders(run: Run, stream: str, servers: list[Broker], control: Client, kills: int) -> None:
    """The clients' own server, the first one, is never killed, so they do not reconnect."""
    for _ in range(kills):
        async with asyncio.timeout(PATIENCE_S):
            while (leader := await asyncio.to_thread(leader_of, stream, servers)) in (None, servers[0]):
                if leader:
                    await control.request(f"$JS.API.STREAM.LEADER.STEPDOWN.{stream}", timeout=PATIENCE_S)
                await asyncio.sleep(0.5)
        if leader is None:
            raise Failure(f"{stream} has no leader")

        await await_progress(run)
        leader.kill()
        await await_progress(run)

        await asyncio.to_thread(leader.start)
        await asyncio.to_thread(await_health, servers)
    run.is_over = True


async def faults_of(workload: Workload, servers: list[Broker], kills: int, counts: Counter[str]) -> list[str]:
    connection = await nats.connect(f"nats://127.0.0.1:{servers[0].port}", allow_reconnect=False)
    run = Run(connection.jetstream())
    try:
        await workload.create(run)
        async with asyncio.TaskGroup() as tasks:
            for index in range(CLIENTS):
                tasks.create_task(workload.client(run, index))
            tasks.create_task(kill_leaders(run, workload.stream, servers, connection, kills))
        return await workload.faults(run)
    except ExceptionGroup as group:
        return [repr(error) for error in group.exceptions]
    finally:
        counts[f"operations on {workload.stream}"] = len(run.ledger)
        await connection.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/docs/guides-check --failover", description=__doc__)
    parser.add_argument("broker", type=Path)
    parser.add_argument("--kills", type=int, default=2, help="for each workload")
    arguments = parser.parse_args()

    folder = Path(tempfile.mkdtemp(prefix="guides-failover-"))
    command = [str(arguments.broker.resolve()), "-js", "-sd", "data", "-a", "127.0.0.1", "-p", "-1"]
    servers = [Broker(command, folder / name, settings) for name, settings in settings_by_name(True).items()]
    counts: Counter[str] = Counter()
    faults: list[str] = []
    try:
        for workload in (Publishers(), Workers(), Updaters()):
            for server in servers:
                if not server.process:
                    server.start()
            await_health(servers)
            found = asyncio.run(faults_of(workload, servers, arguments.kills, counts))
            faults += [f"{workload.stream}: {fault}" for fault in found]
    finally:
        for server in servers:
            server.kill()
    return report(counts, faults, folder)


if __name__ == "__main__":
    sys.exit(main())
