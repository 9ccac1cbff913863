"""The table of scenarios, and the faults under the common load.

Each function here is one round of a scenario, and leaves the cluster whole.
"""

import asyncio
import contextlib
import os
import random
import shutil
import signal
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

import full
import reads
import slow
from cluster import Failure, Machines, Server
from trial import Tally, Trial
from workload import Workload

from scripts.shared.processes import NotYet

# Longer than a server needs to give up a silent link, and than a group waits for an absent replica.
LONG_SECONDS = 70
DISK_MIB = 128
# The longest time without an acknowledgement that an upgrade may cost.
UPGRADE_GAP_SECONDS = 1


async def pick(load: Workload, is_leader: bool) -> Server:
    """The leader of one of the streams, or one of its followers."""
    stream = random.choice(load.streams).name
    leader = await load.leader(stream)
    load.cluster.note(f"{leader.name} leads {stream}")
    return leader if is_leader else random.choice(load.cluster.others(leader))


async def crash(load: Workload, *victims: Server) -> None:
    await load.await_publish()
    load.cluster.kill(*victims)
    # Some return before an election is over, and some are killed again before they have caught up.
    if len(victims) == 1 and random.random() < 0.7:
        await load.await_progress()
    load.cluster.start(*victims)
    await load.await_progress()
    if random.random() < 0.5:
        await load.cluster.await_health()


async def kill_leader(load: Workload, _: int) -> None:
    await crash(load, await pick(load, True))


async def kill_follower(load: Workload, _: int) -> None:
    await crash(load, await pick(load, False))


async def kill_all(load: Workload, _: int) -> None:
    await crash(load, *load.cluster.servers)


async def endure(load: Workload, number: int) -> None:
    """The majority must go on. In every third round, the fault outlasts all timeouts."""
    await asyncio.gather(
        load.await_progress(), asyncio.sleep(LONG_SECONDS if number % 3 == 2 else random.uniform(0, 3))
    )


async def recover(load: Workload) -> None:
    load.cluster.heal()
    await load.cluster.await_health()
    await load.await_progress(*load.cluster.servers)


async def pause(load: Workload, number: int) -> None:
    """A leader that wakes up finds old requests in its sockets, and believes that it still leads."""
    victim = await pick(load, number % 4 != 3)
    await load.await_publish()
    victim.signal(signal.SIGSTOP)
    load.cluster.note(f"paused {victim.name}")
    await endure(load, number)
    victim.signal(signal.SIGCONT)
    await recover(load)


async def separate(load: Workload, number: int, victim: Server, pairs: list[tuple[Server, Server]]) -> None:
    """Cuts the pairs, which leave the victim without an exchange with any other server."""
    await load.await_publish()
    load.cluster.cut(pairs)
    began = time.monotonic()
    await endure(load, number)
    # A victim that can still send may get a message to the leader, but hears no answer.
    for stream in load.logs:
        if stream.served_at[victim.name] > began:
            stream.report(f"{victim.name} has acknowledged a message while it was cut off")
    await recover(load)


async def partition(load: Workload, number: int) -> None:
    victim = await pick(load, number % 4 != 3)
    one, other = load.cluster.others(victim)
    await separate(load, number, victim, [(victim, one), (victim, other), (one, victim), (other, victim)])


async def one_way(load: Workload, number: int) -> None:
    """A leader cannot send, or cannot hear, or has one such fault towards each follower."""
    victim = await pick(load, True)
    one, other = load.cluster.others(victim)
    shapes = [
        [(victim, one), (victim, other)],
        [(one, victim), (other, victim)],
        [(victim, one), (other, victim)],
    ]
    await separate(load, number, victim, shapes[(number + number // 3) % 3])


async def one_pair(load: Workload, number: int) -> None:
    """A leader loses one follower, and the third server reaches both."""
    leader = await pick(load, True)
    follower = random.choice(load.cluster.others(leader))
    load.cluster.cut([(leader, follower), (follower, leader)])
    await endure(load, number)
    await recover(load)


async def no_majority(load: Workload, number: int) -> None:
    await load.await_publish()
    load.cluster.cut((one, other) for one in load.cluster.servers for other in load.cluster.others(one))
    began = time.monotonic()
    await asyncio.sleep(LONG_SECONDS if number % 3 == 2 else random.uniform(3, 12))
    for stream in load.logs:
        if max(stream.served_at.values()) > began:
            stream.report("a message was acknowledged without a majority")
    await recover(load)


async def lose_files(load: Workload, number: int, harm: Callable[[Path], str]) -> None:
    victim = await pick(load, number % 2 == 0)
    await asyncio.sleep(2)
    load.cluster.kill(victim)
    load.cluster.note(harm(victim.store))
    await load.await_progress()
    load.cluster.start(victim)
    await load.cluster.await_health()


async def wipe(load: Workload, number: int) -> None:
    def empty(store: Path) -> str:
        shutil.rmtree(store)
        store.mkdir()
        return f"wiped {store}"

    await lose_files(load, number, empty)


def written_bytes(file: Path) -> int:
    """The length without the zeros of a reserved tail, where damage would have no effect."""
    return len(file.read_bytes().rstrip(b"\0"))


def raft_folders(store: Path) -> list[Path]:
    """Where the Raft logs are: in the write-ahead log, or as earlier releases and nats-server keep them."""
    places = ["%wal", "$RAFT", "$SYS/_js_"]
    if folders := [folder for place in places if (folder := store / "jetstream" / place).is_dir()]:
        return folders
    raise Failure(f"{store} has no Raft logs")


def choose_file(store: Path, number: int) -> Path:
    """In turn: the latest Raft log, the file with the most messages, and any file in the store's folders."""
    files = [file for file in store.glob("jetstream/*/**/*") if file.is_file() and written_bytes(file)]
    logs = [file for file in files if any(map(file.is_relative_to, raft_folders(store)))]
    messages = [file for file in files if file.match("streams/LOG*/*") or file.match("LOG/msgs/*")]
    if number % 3 == 2:
        return random.choice(files)
    # Segments follow the write-ahead log late, so a young stream may have none.
    if number % 3 == 1 and messages:
        return max(messages, key=written_bytes)
    return max(logs, key=lambda file: file.stat().st_mtime_ns)


async def flip_bytes(load: Workload, number: int) -> None:
    def flip(store: Path) -> str:
        file = choose_file(store, number)
        content, length = bytearray(file.read_bytes()), written_bytes(file)
        offsets = random.sample(range(length), min(3, length))
        for offset in offsets:
            content[offset] ^= 1 << random.randrange(8)
        file.write_bytes(content)
        return f"flipped bits at {offsets} of {length} bytes in {file}"

    await lose_files(load, number, flip)


async def shorten_file(load: Workload, number: int) -> None:
    def shorten(store: Path) -> str:
        file = choose_file(store, number)
        length = written_bytes(file)
        os.truncate(file, random.randrange(length))
        return f"shortened {file} from {length} to {file.stat().st_size} bytes"

    await lose_files(load, number, shorten)


async def remove_file(load: Workload, number: int) -> None:
    def remove(store: Path) -> str:
        file = choose_file(store, number)
        file.unlink()
        return f"removed {file}"

    await lose_files(load, number, remove)


async def remove_wal(load: Workload, number: int) -> None:
    """The server keeps its segments, but has lost all its votes and its latest entries."""

    def remove(store: Path) -> str:
        folders = raft_folders(store)
        for folder in folders:
            shutil.rmtree(folder)
        return f"removed {', '.join(map(str, folders))}"

    await lose_files(load, number, remove)


def flip_bit(file: Path, offset: int) -> str:
    content = bytearray(file.read_bytes())
    content[offset] ^= 1 << random.randrange(8)
    file.write_bytes(content)
    return f"flipped a bit at {offset} in {file}"


def find_text(files: Iterable[Path], text: bytes) -> list[tuple[Path, int]]:
    places = [(file, file.read_bytes().rfind(text)) for file in files if file.is_file()]
    return [(file, offset) for file, offset in places if offset >= 0]


async def last_write(load: Workload, _: int) -> None:
    """Only a paused leader has a sound copy of the last message, and the other two are a majority."""
    cluster, leader = load.cluster, await load.leader(load.log.name)
    absent, victim = random.sample(cluster.others(leader), 2)
    cluster.kill(absent)
    await load.await_progress(leader)
    leader.signal(signal.SIGSTOP)
    cluster.kill(victim)
    files = [file for folder in raft_folders(victim.store) for file in folder.rglob("*")]
    ids = sorted(load.log.sizes, key=lambda name: -load.log.sent_at[name])
    newest = next(filter(None, (find_text(files, f"{name} {name} ".encode()) for name in ids)), [])
    for file, offset in newest:
        cluster.note(flip_bit(file, offset))
    cluster.start(absent, victim)
    await asyncio.sleep(random.uniform(1, 8))
    leader.signal(signal.SIGCONT)
    await cluster.await_health()


async def flip_everywhere(load: Workload, _: int) -> None:
    """Each server loses another message, so none has a whole copy."""
    cluster = load.cluster
    ids = list(load.log.sizes)
    # Segments follow the write-ahead log late.
    await asyncio.sleep(8)
    cluster.kill(*cluster.servers)
    for server, name in zip(cluster.servers, random.sample(ids, 3), strict=True):
        segments = server.store.glob("jetstream/*/streams/LOG*/*.seg")
        for file, offset in find_text(segments, f"{name} {name} ".encode()):
            cluster.note(flip_bit(file, offset))
    cluster.start(*cluster.servers)
    await cluster.await_health()


async def full_disk(load: Workload, number: int) -> None:
    """The others must go on, and the server must recover without a restart when there is room."""
    cluster = load.cluster
    leader = await load.leader(load.log.name)
    victim = leader if number % 2 == 0 else random.choice(cluster.others(leader))
    client, ballast = load.client_of(cluster.others(victim)[0]), victim.store / "ballast"
    cluster.note(f"filling the disk of {victim.name}; {leader.name} leads {load.log.name}")
    # More than the server's reserve and the tails of its files can take.
    for _ in range(32):
        full.fill(ballast)
        try:
            await asyncio.wait_for(load.log.publish(client, 256 << 10), 60)
        except TimeoutError as error:
            raise Failure(f"no acknowledgement for 60 s while the disk of {victim.name} is full") from error
    await load.await_progress()
    with contextlib.suppress(NotYet):
        if (await victim.page("/healthz"))[0] == 200:
            load.log.report(f"{victim.name} says that it is healthy while its disk is full")
    ballast.unlink()
    cluster.note(f"{victim.name} has room")
    await cluster.await_health()


async def replace_program(load: Workload, server: Server) -> None:
    """Only the /healthz of the restarted server says when the next one may go."""
    process, server.process = server.process, None
    assert process
    load.cluster.note(f"lame duck mode on {server.name}")
    process.send_signal(signal.SIGUSR2)
    try:
        code = await asyncio.to_thread(process.wait, 60)
    finally:
        process.kill()
    if code:
        raise Failure(f"{server.name} has left lame duck mode with {code}")
    server.program = server.next_program
    load.cluster.start(server)
    await load.cluster.await_health(server)


async def upgrade_one(trial: Trial, server: Server, following: Server) -> None:
    """Clients of the other servers publish all the time, and never repeat a message."""
    load, tally = trial.load, Tally()
    wires = await trial.connect_all(load.cluster.others(server))
    async with trial.repeating(0.02, lambda: [tally.publish(wire, slow.STREAM, 1024) for wire in wires * 10]):
        await replace_program(load, server)
        # The new program leads the old one, and then follows it.
        for leader in [server, following]:
            for name in [slow.STREAM, *(stream.name for stream in load.streams)]:
                await load.make_leader(name, leader)
            await load.await_progress(*load.cluster.servers)
    await tally.settle()
    for wire in wires:
        wire.close()
    gap = tally.longest_gap()
    trial.figure(f"{server.name}: at most {gap:.2f} s without an acknowledgement; {tally}")
    trial.expect(gap <= UPGRADE_GAP_SECONDS, f"the cluster serves throughout the upgrade of {server.name}")
    await trial.check_stored(tally)


async def upgrade(load: Workload, _: int) -> None:
    """Each server leads when its turn comes."""
    trial, order = Trial(load), random.sample(load.cluster.servers, 3)
    await trial.create(slow.STREAM)
    await load.make_leader(slow.STREAM, order[0])
    for number, server in enumerate(order):
        await upgrade_one(trial, server, order[(number + 1) % 3])
    await trial.set_up(f"STREAM.DELETE.{slow.STREAM}")
    load.storable.clear()


@dataclass
class Scenario:
    round: Callable[[Workload, int], Awaitable[None]]
    # Takes its share of `--kills` as its number of rounds.
    is_kill: bool = False
    # Only where a majority always keeps its memory.
    has_memory_stream: bool = False
    # Without an audit, the next round could take a second copy of what this one has damaged.
    audits_each_round: bool = False
    has_small_disks: bool = False


@dataclass
class Case:
    """A scenario that runs once, with clients of its own that never repeat a request."""

    play: Callable[[Trial], Awaitable[None]]
    machines: Machines = field(default_factory=Machines)
    has_history: bool = True


WITH_DISKS = Machines(disks=(512, 512, 512))
WITH_MEMORY_LIMIT = Machines(disks=(2048, 2048, 256), memory_limit=full.MEMORY_MIB)
# These have a bucket of their own.
READS = [Case(one, has_history=False) for one in [reads.consistent_reads, reads.stale_reads]]

CASES = {
    case.play.__name__: case
    for case in [
        Case(slow.pause_leader),
        Case(slow.frozen_disks, WITH_DISKS),
        Case(slow.narrow_routes),
        Case(slow.busy_machine),
        Case(slow.long_pull),
        Case(full.unequal_disks, Machines(disks=(128, 64, 64))),
        Case(full.full_restart, Machines(disks=(64, 64, 64)), has_history=False),
        Case(full.unequal_limits, Machines(max_file_store=(100, full.SMALL_LIMIT_MIB, full.SMALL_LIMIT_MIB))),
        Case(full.frozen_follower, WITH_MEMORY_LIMIT),
        Case(full.full_follower, WITH_MEMORY_LIMIT),
        Case(full.many_clients, Machines(memory_limit=full.MEMORY_MIB)),
        Case(slow.starved_start, has_history=False),
        Case(slow.short_pauses, WITH_DISKS),
        Case(slow.long_pauses, WITH_DISKS),
        Case(slow.killed_leader),
        Case(slow.vanished_leader),
        *READS,
    ]
}

SCENARIOS = {
    scenario.round.__name__: scenario
    for scenario in [
        *(Scenario(one, is_kill=True) for one in [kill_leader, kill_follower, kill_all]),
        *(
            Scenario(one, has_memory_stream=True)
            for one in [pause, partition, one_way, one_pair, no_majority, upgrade]
        ),
        *(
            Scenario(one, audits_each_round=True)
            for one in [wipe, flip_bytes, shorten_file, remove_file, remove_wal, last_write, flip_everywhere]
        ),
        Scenario(full_disk, audits_each_round=True, has_small_disks=True),
    ]
}
