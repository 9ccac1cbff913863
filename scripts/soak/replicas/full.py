"""Members with less room than others, and loads that must stay within `memory_limit`."""

import asyncio
import contextlib
import errno
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

from cluster import PATIENCE_SECONDS, Failure, Server
from slow import stalled
from trial import CONSUMER, NO_ROOM, SILENCE_SECONDS, Tally, Trial

from scripts.shared.jetstream import Refused
from scripts.shared.processes import NotYet
from scripts.shared.wire import Wire

MIB = 1 << 20
MESSAGE = 64 << 10
MEMORY_MIB = 256
SMALL_LIMIT_MIB = 8
JOBS = 200
TOO_MANY_REQUESTS = 429


def fill(ballast: Path) -> None:
    with ballast.open("ab", buffering=0) as file:
        for size in [MIB, 4096]:
            try:
                while True:
                    file.write(bytes(size))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise


async def overfill(trial: Trial, wire: Wire, mib: int) -> Tally:
    """Publishes more than the followers can take. The first server has room for it, and leads."""
    await trial.create("BIG")
    await trial.load.make_leader("BIG", trial.servers[0])
    tally = Tally()
    await tally.pour(wire, "BIG", MESSAGE, 8, lambda: len(tally.requests) * MESSAGE < mib * MIB)
    trial.figure(f"{len(tally.acknowledged()) * MESSAGE / MIB:.1f} MiB are acknowledged: {tally}")
    trial.expect(set(tally.outcomes()) == {0, NO_ROOM}, f"messages are acknowledged, and then get {NO_ROOM}")
    return tally


async def drain(wire: Wire, acks: Tally) -> None:
    while len(acks.requests) < JOBS:
        replies = await wire.pull("JOBS", CONSUMER, {"batch": 20, "no_wait": True})
        answers = [acks.ask(wire, it.reply_to, b"+ACK").answer for it in replies if not it.status]
        if not answers:
            return
        await asyncio.wait(answers)


async def unequal_disks(trial: Trial) -> None:
    """Disks of 128, 64 and 64 MB fill. Publishes get 10023 in time, and acks and purges go on."""
    await trial.create("JOBS", retention="workqueue")
    await trial.create_consumer("JOBS")
    wire, jobs, acks = await trial.connect(trial.servers[0]), Tally(), Tally()
    await jobs.pour(wire, "JOBS", 128, 8, lambda: len(jobs.requests) < JOBS)
    trial.expect_successes(jobs, "while there is room")
    tally = await overfill(trial, wire, 72)
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(drain(wire, acks), SILENCE_SECONDS)
    trial.figure(f"acks of the {JOBS} jobs in a work queue: {acks}")
    trial.expect(acks.outcomes()[0] == JOBS, "the work queue can be drained")
    if not trial.load.findings:
        await trial.check_stored(tally)
    try:
        purged = await asyncio.wait_for(wire.api("STREAM.PURGE.BIG"), SILENCE_SECONDS)
    except (Refused, TimeoutError) as error:
        raise Failure(f"the purge fails: {error!r}") from error
    began = time.monotonic()

    async def publish() -> None:
        await trial.load.clients[0].request("BIG", bytes(MESSAGE))

    await trial.cluster.until("there is room after the purge", publish)
    trial.figure(f"a purge removes {purged['purged']} messages, and makes room in {time.monotonic() - began:.1f} s")
    await trial.cluster.await_health()


async def publish_while_there_is_room(trial: Trial) -> Tally:
    wire, tally = await trial.connect(trial.servers[0]), Tally()
    await tally.pour(wire, "BIG", MESSAGE, 8, lambda: len(tally.requests) * MESSAGE < 24 * MIB)
    trial.expect_successes(tally, "while there is room")
    return tally


async def full_restart(trial: Trial) -> None:
    """All servers start on disks without a free block, after a kill and after a stop. A purge makes room."""
    cluster = trial.cluster
    await trial.create("BIG")
    for title, number in [("a kill", signal.SIGKILL), ("a stop", signal.SIGTERM)]:
        tally = await publish_while_there_is_room(trial)
        for server in trial.servers:
            fill(server.store / "ballast")
        for server in trial.servers:
            server.signal(number)
        for server in trial.servers:
            assert server.process
            await asyncio.to_thread(server.process.wait, PATIENCE_SECONDS)
            server.kill()
            assert server.disk
            # Only then is the space of the reserve free for certain.
            server.disk.remount()
            fill(server.store / "ballast")
        began = time.monotonic()
        cluster.start(*trial.servers)
        state = (await trial.set_up("STREAM.INFO.BIG"))["state"]
        trial.expect(state["messages"] >= len(tally.acknowledged()), f"BIG has its messages after {title}")
        await trial.set_up("STREAM.PURGE.BIG")
        purged_at = time.monotonic()
        await cluster.until("there is room", lambda: trial.load.clients[0].request("BIG", bytes(MESSAGE)))
        await cluster.await_health()
        trial.figure(
            f"after {title}, a purge works in {purged_at - began:.1f} s, "
            f"and all are healthy {time.monotonic() - purged_at:.1f} s later"
        )
        for server in trial.servers:
            (server.store / "ballast").unlink()
        await asyncio.sleep(1)


async def unequal_limits(trial: Trial) -> None:
    """With `max_file_store` of 100, 8 and 8 MB, publishes get 10023 at 8 MB."""
    tally = await overfill(trial, await trial.connect(trial.servers[0]), 24)
    await trial.check_stored(tally)
    stored = []
    for server in trial.servers[1:]:
        with contextlib.suppress(NotYet):
            stored.append((await trial.load.replicas_of(server))["BIG"]["bytes"] / MIB)
    trial.figure(f"the followers store {' and '.join(f'{it:.1f}' for it in stored)} MiB")
    trial.expect(len(stored) == 2 and max(stored) <= SMALL_LIMIT_MIB, "the followers keep their limit")
    acknowledged = len(tally.acknowledged()) * MESSAGE / MIB
    trial.expect(0.75 * SMALL_LIMIT_MIB <= acknowledged <= SMALL_LIMIT_MIB, "the refusals begin near the limit")


def check_memory(trial: Trial, tally: Tally) -> None:
    trial.cluster.check_processes()
    peaks = [server.peak_mib() for server in trial.servers]
    trial.figure(f"at most {', '.join(map(str, peaks))} MiB of memory, with a limit of {MEMORY_MIB}: {tally}")
    trial.expect(max(peaks) <= MEMORY_MIB, "each server stays within its memory_limit")
    trial.expect(set(tally.outcomes()) - {TOO_MANY_REQUESTS} == {0}, "each message is stored, or told to wait")


@contextlib.asynccontextmanager
async def filled(server: Server) -> AsyncIterator[None]:
    """Also takes the room that the server frees."""
    ballast, is_over = server.store / "ballast", False

    async def keep_full() -> None:
        while not is_over:
            await asyncio.sleep(0.2)
            await asyncio.to_thread(fill, ballast)

    await asyncio.to_thread(fill, ballast)
    task = asyncio.create_task(keep_full())
    try:
        yield
    finally:
        is_over = True
        await task
        ballast.unlink()


async def outrun_follower(trial: Trial, fault: Callable[[Server], AbstractAsyncContextManager[None]]) -> None:
    """Twice the limit goes to 16 streams of 1 MB, while one follower can store nothing."""
    *leaders, victim = trial.servers
    streams = [f"S{number}" for number in range(16)]
    await trial.create(*streams, max_bytes=MIB)
    for number, stream in enumerate(streams):
        await trial.load.make_leader(stream, leaders[number % 2])
    wires, tally = await trial.connect_all(leaders), Tally()
    async with fault(victim):
        end = time.monotonic() + 60

        def goes_on() -> bool:
            return len(tally.requests) * MESSAGE < 2 * MEMORY_MIB * MIB and time.monotonic() < end

        await asyncio.gather(
            *(tally.pour(wires[number % 2], stream, MESSAGE, 4, goes_on) for number, stream in enumerate(streams))
        )
    try:
        await trial.cluster.await_health()
    finally:
        check_memory(trial, tally)


async def frozen_follower(trial: Trial) -> None:
    """The disk of a follower stalls under load. All servers stay within `memory_limit`."""
    await outrun_follower(trial, stalled)


async def full_follower(trial: Trial) -> None:
    """The disk of a follower is full under load. All servers stay within `memory_limit`."""
    await outrun_follower(trial, filled)


async def many_clients(trial: Trial) -> None:
    """1,000 clients keep 4 messages of 32 KiB in flight to 200 streams, within `memory_limit`."""
    await trial.create(*(f"S{number}" for number in range(200)), max_bytes=MIB)
    wires = await trial.connect_all(trial.servers[number % 3] for number in range(1000))
    tally, end = Tally(), time.monotonic() + 10

    def goes_on() -> bool:
        return time.monotonic() < end

    await asyncio.gather(
        *(tally.pour(wire, f"S{number % 200}", 32 << 10, 4, goes_on) for number, wire in enumerate(wires))
    )
    await tally.settle()
    check_memory(trial, tally)
