"""One side of the comparison: its servers, and runs of `nats` against them."""

import asyncio
import contextlib
import math
import os
import statistics
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import client
from cases import (
    BUCKET,
    CONSUMER,
    FILL_BUCKET,
    FILL_STREAM,
    KEYS,
    OBJECT_PUT,
    SUBJECT,
    Case,
)
from client import Sample

from scripts.shared import kills
from scripts.shared.jetstream import Json, Refused
from scripts.shared.processes import PATIENCE_S, Broker, Failure, wait_until
from scripts.shared.wire import Wire

STREAM_NOT_FOUND, CONSUMER_NOT_FOUND = 10059, 10014
# A server that has just started may leave a request unanswered.
ATTEMPT_S = 3
# A run must fit into its stream, where each message takes some more than its payload.
RUN_BYTES_MAX, OVERHEAD_BYTES = 768 << 20, 100


class Side:
    def __init__(self, name: str, program: str, jetstream: str, disks: list[Path], seconds: float) -> None:
        """There is a server on each disk. `jetstream` is added to that block of their configuration."""
        self.name, self.disks, self.patience_s = name, disks, PATIENCE_S + 10 * seconds
        self.servers: dict[str, Broker] = {}
        for disk, (server, settings) in zip(disks, kills.settings_by_name(len(disks) > 1).items(), strict=True):
            settings += f'\nlisten: "127.0.0.1:-1"\njetstream {{\nstore_dir: store\n{jetstream}\n}}\n'
            self.servers[server] = Broker([program], disk / name, settings)
        # The server to which the clients connect.
        self.leader = next(iter(self.servers))
        # The stream that exists now, and the messages that it has for readers.
        self.stream, self.filled = "", 0

    def start(self) -> None:
        for server in self.servers.values():
            server.start()
        kills.await_health(list(self.servers.values()))

    def kill(self) -> None:
        for server in self.servers.values():
            server.kill()

    def calibrate(self, case: Case, seconds: float) -> int:
        """Finds the number of messages for a run of this length. That also warms the servers up."""
        if fixed := case.count or case.rate * math.ceil(seconds):
            self.run(case, fixed)
            return fixed
        count_min = 20 * case.clients
        count_max = RUN_BYTES_MAX // (case.size + OVERHEAD_BYTES) if case.stream else 1 << 40
        count = max(count_min, 100)
        while True:
            wanted = max(count_min, min(count_max, int(self.run(case, count).rate * seconds)))
            if wanted <= 8 * count:
                return wanted
            count = wanted // 4

    def run(self, case: Case, count: int) -> Sample:
        """A stream for readers stays until `delete_stream`. Publishers get a new one in each run."""
        if case.receiver:
            return self.run_with_receiver(case, count)
        if case.stream and not self.stream:
            self.create_stream(case.stream)
        if case.reads:
            self.fill(case, count)
        if case.has_consumer:
            self.renew_consumer()
        # No run pays for the dirty pages or the deletions of another.
        subprocess.run(["sync", "--file-system", *self.disks], check=True)
        sample = self.bench(case, count)
        if case.stream and not case.reads:
            # A further message describes an object.
            wanted = count + (case.command == OBJECT_PUT)
            if (stored := self.api(f"STREAM.INFO.{self.stream}")["state"]["last_seq"]) != wanted:
                raise Failure(f"the stream has {stored} of {wanted} messages")
            self.delete_stream()
        return sample

    def run_with_receiver(self, case: Case, count: int) -> Sample:
        def is_subscribed() -> bool:
            return SUBJECT.encode() in (kills.page(self.servers[self.leader], "/connz?subs=1") or b"")

        wait_until(lambda: not is_subscribed(), "the last receiver is gone")
        with self.launch(Case(case.receiver, SUBJECT, size=case.size), count) as receiver:
            wait_until(is_subscribed, "the receiver subscribes", 0.02)
            sample = self.bench(case, count)
            return client.await_sample(case, count, receiver, self.patience_s) if case.receiver == "sub" else sample

    def bench(self, case: Case, count: int) -> Sample:
        before = self.cpu_seconds()
        with self.launch(case, count) as process:
            sample = client.await_sample(case, count, process, self.patience_s)
        sample.cpu_us = (self.cpu_seconds() - before) * 1e6 / count
        return sample

    def cpu_seconds(self) -> float:
        """The sum of the servers, from the clocks that `clock_getcpuclockid` would name."""
        return sum(time.clock_gettime(~it.process.pid << 3 | 2) for it in self.servers.values() if it.process)

    @contextlib.contextmanager
    def launch(self, case: Case, count: int) -> Iterator[subprocess.Popen[str]]:
        command = client.arguments(case, count, f"127.0.0.1:{self.servers[self.leader].port}", self.disks[0])
        environment = {name: value for name, value in os.environ.items() if not name.startswith("NATS_")}
        with subprocess.Popen(
            command, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def api(self, subject: str, body: Json | None = None, harmless_code: int = 0) -> Json:
        """Repeats the request until it succeeds, or fails with the harmless code."""

        async def ask() -> Json:
            with contextlib.closing(await Wire.connect("127.0.0.1", self.servers[self.leader].port)) as wire:
                return await wire.api(subject, body)

        deadline = time.monotonic() + PATIENCE_S
        while True:
            for server in self.servers.values():
                server.check_alive()
            try:
                return asyncio.run(asyncio.wait_for(ask(), ATTEMPT_S))
            except (Refused, OSError) as reason:
                if isinstance(reason, Refused) and reason.code == harmless_code:
                    return {}
                if time.monotonic() > deadline:
                    raise Failure(f"{subject} fails on {self.name}: {reason!r}") from reason
            time.sleep(0.05)

    def await_leader(self, info_subject: str) -> str:
        """Gives the leader of a stream or a consumer, once all of its followers are current."""
        cluster: Json = {}

        def is_current() -> bool:
            nonlocal cluster
            cluster = self.api(info_subject).get("cluster", {})
            current = [it for it in cluster.get("replicas", []) if it.get("current") and not it.get("lag")]
            return bool(cluster.get("leader")) and len(current) == len(self.servers) - 1

        if len(self.servers) == 1:
            return self.leader
        wait_until(is_current, f"{info_subject} shows current replicas", 0.02)
        return str(cluster["leader"])

    def create_stream(self, config: Json) -> None:
        self.stream = config["name"]
        self.api(f"STREAM.CREATE.{self.stream}", config | {"num_replicas": len(self.servers)})
        self.leader = self.await_leader(f"STREAM.INFO.{self.stream}")

    def delete_stream(self) -> None:
        if self.stream:
            self.api(f"STREAM.DELETE.{self.stream}", harmless_code=STREAM_NOT_FOUND)
        self.stream, self.filled = "", 0

    def fill(self, case: Case, count: int) -> None:
        filler, wanted = (FILL_BUCKET, KEYS) if case.stream == BUCKET else (FILL_STREAM, count)
        if wanted > self.filled:
            self.bench(filler, wanted - self.filled)
            self.filled = wanted
        self.leader = self.await_leader(f"STREAM.INFO.{self.stream}")

    def renew_consumer(self) -> None:
        """A consumer of nats-server elects a leader of its own, to which the clients then connect."""
        name = f"{self.stream}.{CONSUMER['durable_name']}"
        self.api(f"CONSUMER.DELETE.{name}", harmless_code=CONSUMER_NOT_FOUND)
        self.api(f"CONSUMER.CREATE.{name}", {"stream_name": self.stream, "config": CONSUMER})
        self.leader = self.await_leader(f"CONSUMER.INFO.{name}")

    def written_bytes(self) -> float:
        """The mean of the servers. The kernel counts a cached page when it becomes dirty."""
        counters = [Path(f"/proc/{it.process.pid}/io").read_text() for it in self.servers.values() if it.process]
        return statistics.fmean(int(text.partition("\nwrite_bytes:")[2].split()[0]) for text in counters)
