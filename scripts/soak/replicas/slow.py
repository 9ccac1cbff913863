"""Slow is not dead: pauses, stalled disks, narrow links and busy machines, and real losses beside them."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator

from cluster import PATIENCE_SECONDS, Server
from trial import CONSUMER, SILENCE_SECONDS, Tally, Trial

from scripts.shared import disks
from scripts.shared.wire import Reply, Wire

STREAM = "ONCE"
SHORT_SECONDS, LONG_SECONDS = 3, 8
CHUNK = 128 << 10
SPINNERS_FOR_A_CORE = 4
# A spinner ends with this process, however that ends.
SPINNER = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(10**6))"


@contextlib.asynccontextmanager
async def paused(*servers: Server) -> AsyncIterator[None]:
    try:
        for server in servers:
            server.signal(signal.SIGSTOP)
        yield
    finally:
        for server in servers:
            server.signal(signal.SIGCONT)


def stalled(*servers: Server) -> contextlib.AbstractAsyncContextManager[None]:
    return disks.frozen(*(server.disk for server in servers if server.disk))


@contextlib.contextmanager
def busy_cores() -> Iterator[None]:
    command = [sys.executable, "-S", "-c", SPINNER, str(os.getpid())]
    spinners = [subprocess.Popen(command) for _ in range(SPINNERS_FOR_A_CORE * len(os.sched_getaffinity(0)))]
    try:
        yield
    finally:
        for spinner in spinners:
            spinner.kill()
        for spinner in spinners:
            spinner.wait()


async def pause_leader(trial: Trial) -> None:
    """The leader pauses for 2 s, with 100 publishes in flight."""
    await trial.create(STREAM)
    wires, leader = await trial.connect_all(trial.servers), await trial.load.leader(STREAM)
    async with trial.calm() as tally:
        for number in range(50):
            tally.publish(wires[number % 3], STREAM)
        async with paused(leader):
            for number in range(50):
                tally.publish(wires[number % 3], STREAM)
            await asyncio.sleep(2)


async def frozen_disks(trial: Trial) -> None:
    """The disks of all servers stall for 3 s."""
    await trial.create(STREAM)
    wires = await trial.connect_all(trial.servers)
    async with trial.calm() as tally, stalled(*trial.servers):
        end = time.monotonic() + SHORT_SECONDS
        for number in range(30):
            tally.publish(wires[number % 3], STREAM)
            await asyncio.sleep((end - time.monotonic()) / (30 - number))


async def narrow_routes(trial: Trial) -> None:
    """20 MB are published at once over routes of 30 Mbit/s."""
    await trial.create(STREAM)
    trial.cluster.narrow(30)
    for title in ["through the leader", "through a follower"]:
        leader = await trial.load.leader(STREAM)
        wire = await trial.connect(leader if "leader" in title else trial.cluster.others(leader)[0])
        async with trial.calm(title) as tally:
            for _ in range(160):
                tally.publish(wire, STREAM, CHUNK)


async def busy_machine(trial: Trial) -> None:
    """The chunks of an object of 200 MB are published without waiting, while the cores are busy."""
    await trial.create(STREAM)
    wire = await trial.connect(trial.cluster.others(await trial.load.leader(STREAM))[0])
    async with trial.calm() as tally:
        with busy_cores():
            end = time.monotonic() + 3 * PATIENCE_SECONDS
            while len(tally.requests) < (200 << 20) // CHUNK and time.monotonic() < end:
                if wire.transport.get_write_buffer_size() < 8 * CHUNK:
                    tally.publish(wire, STREAM, CHUNK)
                else:
                    await asyncio.sleep(0.005)
            await tally.settle()


async def long_pull(trial: Trial) -> None:
    """A pull waits at each follower when the leader is killed. It must hear of that within 1 s."""
    await trial.create(STREAM)
    await trial.create_consumer(STREAM)
    leader = await trial.load.leader(STREAM)
    wires = await trial.connect_all(trial.cluster.others(leader))
    request = {"batch": 1, "expires": 60 * 10**9}
    pulls = [asyncio.create_task(wire.pull(STREAM, CONSUMER, request)) for wire in wires]
    await asyncio.sleep(1)
    trial.expect(not any(pull.done() for pull in pulls), "the pulls wait")
    tally, killed_at = Tally(), time.monotonic()
    trial.cluster.kill(leader)
    async with trial.repeating(0.05, lambda: tally.publish(wires[0], STREAM)):
        await asyncio.wait(pulls, timeout=SILENCE_SECONDS)
    for pull in pulls:
        if pull.cancel():
            trial.figure(f"a pull hears nothing for {SILENCE_SECONDS} s")
            trial.expect(False, "each pull gets an answer")
            continue
        reply = pull.result()[0]
        trial.figure(f"a pull gets {reply.status or 'a message'} after {reply.came_at - killed_at:.2f} s")
        trial.expect(reply.status in ("", "409 Leadership Change"), "a pull is served, or told of the change")
        trial.expect(reply.came_at - killed_at <= 1, "a pull gets its answer within 1 s")
    trial.cluster.start(leader)
    await trial.cluster.await_health()


async def suffer(trial: Trial, tally: Tally, wires: list[Wire], shape: str, seconds: float) -> None:
    """Each server gets publishes, reads and a consumer's acks before, during and after a pause."""
    leader = await trial.load.leader(STREAM)
    one, other = trial.cluster.others(leader)
    victims = {
        "the leader": [leader],
        "a follower": [one],
        "both followers": [one, other],
        "the leader and a follower": [leader, one],
        "all": trial.servers,
    }[shape.removeprefix("disk of ")]
    for _ in range(100):
        tally.publish(wires[0], STREAM)
    await tally.settle()
    delivered: list[Reply] = []
    with contextlib.suppress(TimeoutError):
        pull = wires[0].pull(STREAM, CONSUMER, {"batch": 100, "no_wait": True})
        delivered = [it for it in await asyncio.wait_for(pull, SILENCE_SECONDS) if not it.status]
    trial.expect(delivered, f"the consumer delivers before the pause of {shape}")

    def step() -> None:
        for wire in wires:
            tally.publish(wire, STREAM)
        wire = wires[len(delivered) % 3]
        tally.ask(wire, f"$JS.API.STREAM.INFO.{STREAM}")
        tally.ask(wire, f"$JS.API.STREAM.MSG.GET.{STREAM}", b'{"seq":1}')
        if delivered:
            tally.ask(wire, delivered.pop().reply_to, b"+ACK")

    async with trial.repeating(seconds / 60, step):
        await asyncio.sleep(0.2)
        trial.cluster.note(f"pause of {shape}; {leader.name} leads")
        async with (stalled if shape.startswith("disk") else paused)(*victims):
            await asyncio.sleep(seconds)
        trial.cluster.note("the pause is over")
        await asyncio.sleep(0.5)


async def prepare_pauses(trial: Trial) -> list[Wire]:
    await trial.create(STREAM)
    await trial.create_consumer(STREAM)
    return await trial.connect_all(trial.servers)


async def short_pauses(trial: Trial) -> None:
    """A pause of 3 s, of any processes or disks, costs no error and no election."""
    wires = await prepare_pauses(trial)
    processes = ["the leader", "a follower", "both followers", "the leader and a follower", "all"]
    for shape in [*processes, "disk of the leader", "disk of both followers", "disk of all"]:
        async with trial.calm(shape) as tally:
            await suffer(trial, tally, wires, shape, SHORT_SECONDS)
        await trial.cluster.await_health()


async def long_pauses(trial: Trial) -> None:
    """After a pause of 8 s, each request has an answer."""
    wires = await prepare_pauses(trial)
    for shape in ["the leader", "both followers", "all", "disk of the leader", "disk of all"]:
        tally = Tally()
        await suffer(trial, tally, wires, shape, LONG_SECONDS)
        await tally.settle()
        trial.figure(f"{shape}: {tally}")
        trial.expect(None not in tally.outcomes(), f"each request has an answer after the pause of {shape}")
        await trial.cluster.await_health()
        await trial.check_stored(tally)


async def replace_leader(trial: Trial, is_silent: bool, is_idle: bool) -> float:
    """The time from the loss until a message that was sent after it is acknowledged."""
    cluster, leader = trial.cluster, await trial.load.leader(STREAM)
    wires, tally = await trial.connect_all(cluster.others(leader)), Tally()

    def step() -> None:
        for wire in wires:
            tally.publish(wire, STREAM)

    async with contextlib.nullcontext() if is_idle else trial.repeating(0.01, step):
        await asyncio.sleep(4 if is_idle else 0.5)
        if is_silent:
            cluster.cut(pair for it in cluster.others(leader) for pair in [(leader, it), (it, leader)])
    lost_at = time.monotonic()
    cluster.kill(leader)
    times: list[float] = []
    async with trial.repeating(0.01, step):
        while not times and time.monotonic() < lost_at + 2 * SILENCE_SECONDS:
            await asyncio.sleep(0.1)
            times = [it.answer.result().came_at for it in tally.acknowledged() if it.sent_at > lost_at]
    cluster.heal()
    cluster.start(leader)
    await cluster.await_health()
    await trial.check_stored(tally)
    return min(times, default=float("inf")) - lost_at


async def replace_leaders(trial: Trial, is_silent: bool, limit_seconds: float) -> None:
    await trial.create(STREAM)
    for is_idle in [False, True]:
        times = [await replace_leader(trial, is_silent, is_idle) for _ in range(2 if is_idle else 4)]
        title = "an idle stream" if is_idle else "a busy stream"
        trial.figure(f"{title} acknowledges again after {', '.join(f'{it:.2f}' for it in times)} s")
        trial.expect(max(times) <= limit_seconds, f"{title} has a new leader within {limit_seconds} s")


async def killed_leader(trial: Trial) -> None:
    """A killed leader is replaced within 0.3 s."""
    await replace_leaders(trial, False, 0.3)


async def vanished_leader(trial: Trial) -> None:
    """A leader whose machine vanishes without a packet is replaced within 2 s."""
    await replace_leaders(trial, True, 2)


async def starved_start(trial: Trial) -> None:
    """3,000 streams start while the cores are busy, with about one election for each."""
    cluster, count = trial.cluster, 3000
    await trial.create(*(f"S{number}" for number in range(count)))
    terms = await trial.terms()
    cluster.kill(*trial.servers)
    began = time.monotonic()
    try:
        with busy_cores():
            cluster.start(*trial.servers)
            await cluster.await_health()
    finally:
        cluster.check_processes()
        cpu = ", ".join(f"{server.cpu_seconds():.1f}" for server in trial.servers)
        trial.figure(f"the start takes {time.monotonic() - began:.1f} s, and {cpu} s of CPU")
        elections = await trial.elections_since(terms)
        trial.figure(f"{elections} elections for {count} streams")
    trial.expect(elections <= 1.2 * count, "there are at most 1.2 elections for a stream")
