"""The load on a cluster, and the audit of its replicas when the load rests."""

import asyncio
import contextlib
import functools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable

from bucket import KEYS, Bucket
from client import Client
from cluster import PATIENCE_SECONDS, Cluster, Failure, Json, Server
from stream import Stream

from scripts.shared.ledger import Ledger
from scripts.shared.processes import NotYet
from scripts.shared.wire import Wire


class Workload:
    def __init__(self, cluster: Cluster, has_memory_stream: bool) -> None:
        self.cluster = cluster
        self.clients = [Client(server) for server in cluster.servers]
        self.ledger = Ledger()
        self.findings = self.ledger.faults
        self.log = Stream("LOG", "file", "limits", self.ledger)
        self.logs = [self.log, Stream("QUEUE", "file", "workqueue", self.ledger)]
        if has_memory_stream:
            self.logs.append(Stream("MEMORY", "memory", "limits", self.ledger))
        self.bucket = Bucket(self.findings)
        self.streams: list[Stream | Bucket] = [*self.logs, self.bucket]
        # The lines that a scenario prints below its verdict.
        self.figures: list[str] = []
        # The clients that never repeat a request, and the messages of theirs that each stream may have.
        self.wires: list[Wire] = []
        self.storable: Counter[str] = Counter()

    async def create(self) -> None:
        for stream in self.streams:
            await self.cluster.until(
                f"{stream.name} is created", functools.partial(stream.create, self.clients[0])
            )

    def client_of(self, server: Server) -> Client:
        return self.clients[self.cluster.servers.index(server)]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Loads the cluster during the block, which must leave it whole. The audit follows."""
        is_over = False

        async def repeat(pause_seconds: float, step: Callable[[], Awaitable[object]]) -> None:
            while not is_over:
                with contextlib.suppress(NotYet):
                    await step()
                await asyncio.sleep(random.uniform(0, 2 * pause_seconds))

        async def burst(stream: Stream, client: Client) -> None:
            await asyncio.gather(
                *(stream.publish(client, size) for size in random.choices([16, 128, 4000], k=3))
            )

        loops = []
        for client in self.clients:
            loops.append(repeat(0.06, functools.partial(self.bucket.use, client, {})))
            for stream in self.logs:
                stream.acknowledged_at = time.monotonic()
                loops.append(repeat(0.4, functools.partial(burst, stream, client)))
                loops.append(repeat(0.5, functools.partial(stream.consume, client)))
        tasks = [asyncio.create_task(loop) for loop in loops]
        try:
            await self.await_progress(*self.cluster.servers)
            yield
            await self.cluster.await_health()
            await self.await_progress(*self.cluster.servers)
            is_over = True
            done, pending = await asyncio.wait(tasks, timeout=PATIENCE_SECONDS)
            for task in done:
                task.result()
            if pending:
                raise Failure(f"not within {PATIENCE_SECONDS} s: all publishes are acknowledged")
        finally:
            is_over = True
            for task in tasks:
                task.cancel()
        await self.audit()

    async def await_progress(self, *servers: Server) -> None:
        """Waits until each stream has acknowledged a new message: through each of these servers, or any."""
        began = time.monotonic()

        async def check() -> None:
            for stream in self.logs:
                served = {name for name, sent_at in stream.served_at.items() if sent_at > began}
                if not served or any(server.name not in served for server in servers):
                    raise NotYet(f"{stream.name} has them through {sorted(served) or 'no server'}")

        await self.cluster.until("new acknowledgements", check)

    async def await_publish(self) -> None:
        """Returns when a message is likely to be on its way to the disks."""
        self.log.sending.clear()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.log.sending.wait(), 5)
        await asyncio.sleep(random.uniform(0, 0.005))

    async def leader(self, stream: str) -> Server:
        async def ask() -> Server:
            info = await random.choice(self.clients).api(f"STREAM.INFO.{stream}")
            for server in self.cluster.servers:
                if server.name == info["cluster"].get("leader"):
                    return server
            raise NotYet(str(info["cluster"]))

        leader: Server = await self.cluster.until(f"{stream} has a leader", ask)
        return leader

    async def make_leader(self, stream: str, server: Server) -> None:
        async def attempt() -> None:
            if (leader := await self.leader(stream)) is not server:
                await self.client_of(server).api(
                    f"STREAM.LEADER.STEPDOWN.{stream}", {"placement": {"preferred": server.name}}
                )
                raise NotYet(f"{leader.name} leads")

        await self.cluster.until(f"{server.name} leads {stream}", attempt)

    async def replicas_of(self, server: Server) -> Json:
        """What the server says of its own copies of the streams and their consumers."""
        _, page = await server.page("/jsz?accounts=true&streams=true&consumers=true")
        replicas: Json = {}
        for account in page.get("account_details") or []:
            for stream in account.get("stream_detail") or []:
                replicas[stream["name"]] = {
                    key: stream["state"][key] for key in ["messages", "bytes", "first_seq", "last_seq"]
                }
                for consumer in stream.get("consumer_detail") or []:
                    progress = {
                        "delivered": consumer["delivered"]["stream_seq"],
                        "pending": consumer["num_ack_pending"],
                    }
                    replicas[f"{stream['name']} > {consumer['name']}"] = progress
        return replicas

    async def check_agreement(self) -> None:
        pages = {server.name: await self.replicas_of(server) for server in self.cluster.servers}
        for name in sorted({stream.name for stream in self.streams}.union(*pages.values())):
            copies = {server: page.get(name) for server, page in pages.items()}
            if any(copy is None or copy != copies["s0"] for copy in copies.values()):
                raise NotYet(f"{name}: {copies}")

    async def audit(self) -> None:
        """Lets each server lead each stream, and reads all from it."""
        cluster = self.cluster
        cluster.note("the audit begins")
        for stream in self.logs:
            await stream.drain(cluster, self.clients[0])
        await cluster.until("the replicas agree", self.check_agreement)
        for client in random.sample(self.clients, 3):
            for name in [it.name for it in self.streams]:
                await self.make_leader(name, client.server)
            for stream in self.logs:
                await stream.drain(cluster, client)
                await stream.check_leader(cluster, client)
            for key in KEYS:
                await cluster.until(f"a read of {key}", functools.partial(self.bucket.read, client, key))
        self.bucket.check_history(cluster.folder)
        if self.findings:
            raise Failure(f"{len(self.findings)} findings")

    def summary(self) -> str:
        acknowledged = self.ledger.counts["acknowledged messages"]
        confirmed = self.ledger.counts["confirmed acks"]
        gap = max(stream.gap_seconds_max for stream in self.logs)
        return (
            f"{acknowledged} messages, {confirmed} confirmed acks, {len(self.bucket.history)} key-value operations, "
            f"at most {gap:.1f} s without an acknowledgement"
        )
