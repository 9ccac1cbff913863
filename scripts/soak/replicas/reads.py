"""The scenarios for consistent reads: a bucket's gets, puts and compare-and-sets through nats.py."""

import asyncio
import contextlib
import functools
import random
import re
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import nats  # type: ignore[import-not-found, unused-ignore]
from bucket import KEYS, Bucket
from client import Client
from cluster import Server
from trial import Trial

from scripts.shared.processes import NotYet

# That of the client libraries. A get has its error after four seconds.
TIMEOUT_SECONDS = 5
# Longer than the others need to elect a leader, and than a get waits.
CUT_SECONDS = 5.5
PAUSE_SECONDS = 6
# Of each client. Two of three gets go to other servers, where a cut holds them up.
READERS = 4


class DirectBucket(Bucket):
    """A bucket that is read with direct gets, as key-value clients do."""

    name = "KV_reads"

    def __init__(self, findings: list[str]) -> None:
        super().__init__(findings)
        self.handles: dict[Client, tuple[Any, Any]] = {}
        # Each get with its server, its beginning, and "value", "error" or "silence".
        self.gets: list[tuple[Server, float, str]] = []
        # The refused compare-and-sets, each with the revision that the refusal names.
        self.conflicts: list[tuple[dict[str, Any], int]] = []

    @contextlib.asynccontextmanager
    async def bound(self, client: Client) -> AsyncIterator[Any]:
        async with client.connected(self.name) as connection:
            if self.handles.get(client, (None, None))[0] is not connection:
                handle = await connection.jetstream(timeout=TIMEOUT_SECONDS).key_value("reads")
                self.handles[client] = connection, handle
            yield self.handles[client][1]

    async def read(self, client: Client, key: str) -> int:
        async with self.bound(client) as handle:
            begin, began_at, outcome = time.monotonic_ns(), time.monotonic(), "error"
            try:
                entry = await handle.get(key)
                revision, value, outcome = int(entry.revision), entry.value.decode(errors="replace"), "value"
            except nats.js.errors.KeyNotFoundError:
                revision, value, outcome = 0, "", "value"
            except nats.errors.TimeoutError:
                outcome = "silence"
                raise
            finally:
                self.gets.append((client.server, began_at, outcome))
        self.record(client, begin, key=key, outcome="read", value=value)
        self.note(revision, value)
        return revision

    async def write(self, client: Client, key: str, revision: int | None) -> None:
        """A compare-and-set, or without a revision a put."""
        async with self.bound(client) as handle:
            value, outcome, begin = f"v{next(self.numbers)}", "unknown", time.monotonic_ns()
            try:
                if revision is None:
                    self.note(await handle.put(key, value.encode()), value)
                else:
                    self.note(await handle.update(key, value.encode(), last=revision), value)
                outcome = "written"
            except nats.js.errors.KeyWrongLastSequenceError as refusal:
                outcome = "conflict"
                if named := re.search(r"\d+$", refusal.description):
                    self.record(client, begin, key=key, outcome="read")
                    self.conflicts.append((self.history.pop(), int(named[0])))
                    if int(named[0]) == revision:
                        self.findings.append(f"{self.name}: revision {revision} of {key} conflicts with itself")
            finally:
                if outcome != "conflict":
                    expected = {} if revision is None else {"expected": self.values[revision]}
                    self.record(client, begin, key=key, outcome=outcome, value=value, **expected)

    async def use(self, client: Client, seen: dict[str, int]) -> None:
        key = random.choice(KEYS)
        await self.write(client, key, await self.read(client, key) if random.random() < 0.6 else None)

    def add_conflicts(self) -> None:
        """A refusal has read the revision that it names. A put may have replaced that one unseen."""
        known = [(read, revision) for read, revision in self.conflicts if revision in self.values]
        self.history += [read | {"value": self.values[revision]} for read, revision in known]


class Reads:
    """The client of each server writes in one task. Its other tasks only read, and so wait for no write."""

    def __init__(self, trial: Trial) -> None:
        self.trial, self.cluster, self.load = trial, trial.cluster, trial.load
        self.bucket = DirectBucket(self.load.findings)

    @contextlib.asynccontextmanager
    async def running(self, setting: str) -> AsyncIterator[None]:
        bucket, clients, is_over = self.bucket, self.load.clients, False
        await self.trial.create(
            bucket.name,
            subjects=["$KV.reads.>"],
            max_msgs_per_subject=1,
            allow_direct=True,
            metadata={"trunkline.consistent_reads": setting},
        )

        async def repeat(pause_seconds: float, step: Callable[[Client], Awaitable[object]], client: Client) -> None:
            while not is_over:
                with contextlib.suppress(NotYet):
                    await step(client)
                await asyncio.sleep(random.uniform(0, 2 * pause_seconds))

        await self.await_gets(*self.cluster.servers)
        loops = [repeat(0.03, lambda it: bucket.use(it, {}), client) for client in clients]
        loops += [repeat(0.04, lambda it: bucket.read(it, random.choice(KEYS)), one) for one in clients * READERS]
        tasks = [asyncio.create_task(loop) for loop in loops]
        try:
            yield
            is_over = True
            await asyncio.gather(*tasks)
        finally:
            is_over = True
            for task in tasks:
                task.cancel()
        await self.await_gets(*self.cluster.servers)
        bucket.add_conflicts()

    async def await_gets(self, *servers: Server) -> None:
        for server in servers:
            for key in KEYS:
                read = functools.partial(self.bucket.read, self.load.client_of(server), key)
                await self.cluster.until(f"a get on {server.name}", read)

    async def recover(self) -> None:
        await self.cluster.await_health()
        await self.await_gets(*self.cluster.servers)

    async def leader(self) -> Server:
        return await self.load.leader(self.bucket.name)

    async def follower(self) -> Server:
        return random.choice(self.cluster.others(await self.leader()))

    async def isolate(self, victim: Server) -> Counter[str]:
        """Cuts a server off. Returns what has become of the gets that its clients began and ended meanwhile."""
        others = self.cluster.others(victim)
        self.cluster.cut([pair for other in others for pair in [(victim, other), (other, victim)]])
        cut_at = time.monotonic()
        await asyncio.sleep(CUT_SECONDS)
        gets = [outcome for server, began_at, outcome in self.bucket.gets if server is victim and began_at > cut_at]
        await self.await_gets(*others)
        self.cluster.heal()
        await self.recover()
        return Counter(gets)

    def verdict(self) -> list[str]:
        """What Porcupine finds."""
        self.bucket.findings = []
        self.bucket.check_history(self.cluster.folder)
        kinds = Counter(outcome for _, _, outcome in self.bucket.gets)
        self.trial.figure(
            f"Porcupine has checked {len(self.bucket.history)} operations; "
            f"{kinds['value']} gets have a value, {kinds['error']} an error, and {kinds['silence']} no answer"
        )
        return self.bucket.findings


async def consistent_reads(trial: Trial) -> None:
    """With consistent reads, a bucket is linearizable under partitions, a pause, a kill and stepdowns."""
    reads, cluster = Reads(trial), trial.cluster
    async with reads.running("true"):
        for role, pick in [("follower", reads.follower), ("leader", reads.leader)]:
            outcomes = await reads.isolate(await pick())
            trial.figure(f"gets at a {role} that is cut off: {dict(outcomes)}")
            trial.expect(set(outcomes) == {"error"}, f"each get at a {role} that is cut off has an error")

        # It wakes up with gets in its sockets, and believes that it still leads.
        leader = await reads.leader()
        leader.signal(signal.SIGSTOP)
        cluster.note(f"paused {leader.name}")
        await asyncio.sleep(PAUSE_SECONDS)
        leader.signal(signal.SIGCONT)
        await reads.recover()

        leader = await reads.leader()
        cluster.kill(leader)
        await reads.await_gets(*cluster.others(leader))
        cluster.start(leader)
        await reads.recover()

        for server in cluster.servers:
            await trial.load.make_leader(reads.bucket.name, server)
    trial.load.findings += reads.verdict()


async def stale_reads(trial: Trial) -> None:
    """Without that setting, the same check must find the stale gets of a follower that is cut off."""
    reads = Reads(trial)
    async with reads.running("false"):
        outcomes = await reads.isolate(await reads.follower())
        trial.figure(f"gets at a follower that is cut off: {dict(outcomes)}")
    findings = reads.verdict()
    trial.expect(any("is not linearizable" in it for it in findings), f"Porcupine finds a stale read: {findings}")
