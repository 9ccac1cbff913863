"""Moves one or three nats-servers to three Trunklines with `trunkline migrate`, while an application in Go
and one in Python publish with ids, work off a queue, watch a bucket and compare-and-set.

With --kills, the command or a server of either side is killed at random steps, and the command is
run again. The ledger checks that
  - each acknowledged message is stored once, under its sequence,
  - each message is worked on, and no more finished ones come again than the command has announced,
  - no two updates of a key win the same revision, and the watchers get the last one, and
  - the applications can declare their streams, consumers and buckets as before.
Without --kills, the first cut-over must succeed, and read only recent changes while workers are paused.
The files stay if a check fails.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from book import Book
from churn import MARK, churn
from door import Door

from scripts.shared import kills
from scripts.shared.jetstream import Json, Refused
from scripts.shared.processes import Broker, Failure, free_port
from scripts.shared.wire import Wire

ROOT = Path(__file__).resolve().parents[3]
APPLICATIONS = {
    "go": [f"{ROOT}/target/clients/suite-go", "--application"],
    "py": [f"{ROOT}/tests/clients/.venv/bin/python", f"{ROOT}/tests/clients/python/application.py"],
}
STEPS = ["copying", "pausing", "pausing", "fencing", "fencing", "fencing", "opened"]
PATIENCE_S = 180
BULK_MESSAGES = 4000
BULK_MESSAGE_BYTES = 500


class Side:
    def __init__(self, name: str, program: str, folder: Path, is_cluster: bool = True) -> None:
        by_name = kills.settings_by_name(is_cluster)
        self.ports, self.servers = [free_port() for _ in by_name], list[Broker]()
        for (own, settings), port in zip(by_name.items(), self.ports, strict=True):
            # Clients must come through their door.
            settings = settings.replace("name: kills", f"name: {name}, no_advertise: true")
            settings += f'\nlisten: "127.0.0.1:{port}"\njetstream {{ store_dir: store }}'
            self.servers.append(Broker([program], folder / f"{name}-{own}", settings))

    async def start(self) -> None:
        for server in self.servers:
            if not server.process:
                await asyncio.to_thread(server.start)
        await asyncio.to_thread(kills.await_health, self.servers)


async def await_subscription(old: Wire) -> None:
    """Stores one message. nats-server can confirm a new stream before other servers know its subject."""
    async with asyncio.timeout(10):
        while True:
            with contextlib.suppress(Refused):
                await old.request("BULK", b"")
                return
            await asyncio.sleep(0.05)


class Run:
    def __init__(self, options: argparse.Namespace, version: str, folder: Path) -> None:
        self.options, self.folder, self.book = options, folder, Book()
        program = "nats-server" + ("" if version == "2.15" else f"-{version}")
        self.old = Side("old", program, folder, not options.single)
        self.new = Side("new", str(options.binary.resolve()), folder)
        self.counts: Counter[str] = Counter()
        self.announced: Counter[str] = Counter()
        self.processes: list[asyncio.subprocess.Process] = []
        self.readers: list[asyncio.Task[None]] = []
        self.sides: list[str] = []
        self.doors: list[Door] = []
        self.churn: asyncio.Task[None] | None = None

    async def until(self, what: str, holds: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not holds():
            if time.monotonic() > deadline or any(it.done() for it in self.readers):
                raise Failure(f"never true: {what}; unfinished: {self.book.unfinished()}")
            await asyncio.sleep(0.05)

    async def await_progress(self) -> None:
        wanted = [(verb, f"{it}_jobs") for it in APPLICATIONS for verb in ("stored", "finished")]
        goals = {key: self.book.lines[key] + 10 for key in wanted + [("set", it) for it in APPLICATIONS]}
        await self.until("all go on", lambda: all(self.book.lines[key] >= goal for key, goal in goals.items()))

    async def spawn(self, *command: str) -> asyncio.subprocess.Process:
        pipe = asyncio.subprocess.PIPE
        self.processes.append(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe))
        return self.processes[-1]

    async def listen(self, application: asyncio.subprocess.Process) -> None:
        assert application.stdout
        async for line in application.stdout:
            self.book.note(line.decode())

    async def migrate(self, *words: str) -> asyncio.subprocess.Process:
        return await self.spawn(str(self.options.binary), "migrate", "--json", *self.sides, *words)

    async def events(self, command: asyncio.subprocess.Process) -> AsyncIterator[Json]:
        assert command.stdout
        while line := await asyncio.wait_for(command.stdout.readline(), PATIENCE_S):
            with (self.folder / "commands").open("ab") as log:
                log.write(b"%d %.3f %s" % (command.pid, time.time(), line))
            event = json.loads(line)
            if event["event"] == "repeats":
                self.announced[event["stream"]] += event["messages"]
            elif event["event"] in ("left_behind", "changed") and MARK not in event["text"]:
                self.book.faults.append(event["text"])
            elif event["event"] == "pausing":
                self.doors[0].bytes = 0
            elif event["event"] == "opened":
                self.counts["bytes in the pause"] = self.doors[0].bytes
            yield event

    async def reaches(self, command: asyncio.subprocess.Process, step: str) -> bool:
        async for event in self.events(command):
            if event["event"] == step:
                return True
        return False

    async def kill_one(self, command: asyncio.subprocess.Process) -> None:
        await asyncio.sleep(random.choice([0.01, 0.1, 0.4]) * random.random())
        side = random.choice([self.old, self.new, None, None])
        self.counts["kills of the command" if side is None else "kills of servers"] += 1
        if side:
            random.choice(side.servers).kill()
            await asyncio.sleep(random.uniform(0, 3))
            await side.start()
        elif command.returncode is None:
            command.kill()

    async def begin(self) -> list[asyncio.subprocess.Process]:
        await asyncio.gather(self.old.start(), self.new.start())
        old = await Wire.connect("127.0.0.1", self.old.ports[0])
        await old.api("STREAM.CREATE.BULK", {"name": "BULK", "num_replicas": len(self.old.ports)})
        await await_subscription(old)
        for _ in range(BULK_MESSAGES // 100):
            await asyncio.gather(*(old.request("BULK", os.urandom(BULK_MESSAGE_BYTES)) for _ in range(100)))
        old.close()
        link = (150_000, 0.03) if self.options.narrow else (0, 0.0)
        for flag, side in (("--from", self.old), ("--to", self.new)):
            self.doors.append(await Door(side.ports, *link).open())
            self.sides += [flag, self.doors[-1].url]
        door = await Door(self.old.ports).open()
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, door.switch, self.new.ports)
        os.environ["REPLICAS"] = str(len(self.old.ports))
        applications = [await self.spawn(*command, door.url) for command in APPLICATIONS.values()]
        self.readers = [asyncio.create_task(self.listen(it)) for it in applications]
        if self.options.churn:
            self.churn = asyncio.create_task(churn(self.old.ports[0], "BULK"))
        await self.await_progress()
        return applications

    async def move(self) -> None:
        follower, left = await self.migrate(), self.options.kills
        for _ in range(left // 3):
            await self.reaches(follower, "progress")
            await self.kill_one(follower)
            follower, left = await self.migrate(), left - 1
        if not await self.reaches(follower, "following"):
            raise Failure("the command has ended before it has caught up")
        await self.await_progress()
        for _ in range(left + 2 if self.options.kills else 1):
            switch = f"kill -USR1 {os.getpid()}"
            command = await self.migrate("--cut-over", "--switch", switch, "--watch", "3s")
            if left and await self.reaches(command, random.choice(STEPS)):
                left -= 1
                await self.kill_one(command)
            ends = [it async for it in self.events(command) if it["event"] in ("switched", "done", "error")]
            self.counts["runs of the cut-over"] += 1
            # The churn goes on after the switch, and the watch reports that.
            is_churned = self.churn and [it["event"] for it in ends] == ["switched", "done"]
            if await command.wait() == 0 or is_churned:
                return self.check_pause()
        raise Failure("the cut-over does not succeed")

    def check_pause(self) -> None:
        read = self.counts["bytes in the pause"]
        if not self.options.kills and read > BULK_MESSAGES * BULK_MESSAGE_BYTES // 2:
            self.book.faults.append(f"the pause has read {read} bytes")

    async def end(self, applications: list[asyncio.subprocess.Process]) -> None:
        if self.churn:
            self.churn.cancel()
        for server in self.old.servers:
            server.kill()
        await self.await_progress()
        inputs = [it.stdin for it in applications if it.stdin]
        for pipe in inputs:
            pipe.write(b"\n")
        await self.until("they stop", lambda: all(self.book.lines["quiet", it] for it in APPLICATIONS))
        await self.until("all is worked on and seen", lambda: not self.book.unfinished())
        # A message whose ack was lost with its connection comes again after 5 s.
        await asyncio.sleep(7)
        new = await Wire.connect("127.0.0.1", self.new.ports[0])
        await self.book.check(new, self.announced)
        if (await new.api("STREAM.INFO.BULK"))["state"]["messages"] != BULK_MESSAGES + 1:
            self.book.faults.append("BULK lacks messages")
        for pipe in inputs:
            pipe.close()
        if any([await it.wait() for it in applications]):
            self.book.faults.append("an application cannot declare its streams as before")

    async def perform(self) -> int:
        try:
            applications = await self.begin()
            await self.move()
            await self.end(applications)
        except (Failure, TimeoutError) as failure:
            self.book.faults.append(repr(failure))
        finally:
            for process in self.processes:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
            for server in self.old.servers + self.new.servers:
                server.kill()
        self.counts["messages"] = sum(map(len, self.book.stored.values()))
        self.counts["updates"] = sum(map(len, self.book.values.values()))
        self.counts["repeats"], self.counts["announced"] = self.book.repeats.total(), self.announced.total()
        return kills.report(self.counts, self.book.faults, self.folder)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/soak/live-migration", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("binary", type=Path)
    parser.add_argument("--versions", default="2.10,2.12,2.15", help="of nats-server, one after the other")
    parser.add_argument("--kills", type=int, default=0, help="at most so many")
    parser.add_argument("--narrow", action="store_true", help="the command has 150 kB/s and 30 ms each way")
    parser.add_argument("--single", action="store_true", help="the old side is one server")
    parser.add_argument("--churn", action="store_true", help="buckets and consumers keep coming and going")
    options, code = parser.parse_args(), 0
    for version in options.versions.split(","):
        print(f"from nats-server {version}: ", end="", flush=True)
        code |= asyncio.run(Run(options, version, Path(tempfile.mkdtemp(prefix="live-migration-"))).perform())
    return code


if __name__ == "__main__":
    sys.exit(main())
