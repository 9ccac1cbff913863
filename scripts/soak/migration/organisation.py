"""Moves random accounts with flows between their streams in one command, with a fault at each step.

Only the applications' own record judges:
  - After exit code 0, the new side has each acknowledged message in its stream and in each stream
    that it flows into, and no more finished jobs come again than the command has announced.
  - After any other end, no stream takes publishes on both sides, and either the old side serves
    all streams, or the output names the command that is to be run.
With --streams, it has no faults and no applications, and measures the pause for so many streams.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import random
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path

from scripts.shared import kills
from scripts.shared.jetstream import Json
from scripts.shared.processes import Broker, Failure, free_port
from scripts.shared.wire import Reply, Wire

STEPS = ["pausing", "fencing", "fencing", "opened"]
FAULTS = ["kill", "hang up", "freeze", "freeze and abort", "old server", "new server"]
PATIENCE_S = 180


class SpoiledRound(Exception):
    """nats-server loses a stream if it is killed while it saves an update, such as a fence."""


class Side:
    def __init__(self, name: str, program: str, folder: Path, accounts: list[str]) -> None:
        self.port, self.wires = free_port(), dict[str, Wire]()
        lines = [f'listen: "127.0.0.1:{self.port}"', "jetstream { store_dir: store }", "accounts {"]
        for before, own in zip([None, *accounts], accounts, strict=False):
            # What each account republishes reaches the next one.
            imports = f'imports: [{{stream: {{account: {before}, subject: "out.{before}"}}}}]' if before else ""
            lines.append(f"{own} {{ jetstream: enabled, users: [{{user: {own}, password: p}}]")
            lines.append(f'exports: [{{stream: "out.{own}"}}]\n{imports} }}')
        self.server = Broker([program], folder / name, "\n".join([*lines, "}"]))
        self.accounts = accounts

    async def start(self) -> None:
        await asyncio.to_thread(self.server.start)
        for name in self.accounts:
            self.wires[name] = await Wire.connect("127.0.0.1", self.port, {"user": name, "pass": "p"})

    async def ask(self, account: str, subject: str, payload: bytes) -> Reply | None:
        """None unless the server has answered without an error."""
        with contextlib.suppress(TimeoutError):
            reply = await asyncio.wait_for(self.wires[account].send(subject, payload), 2)
            return None if reply.error else reply
        return None

    async def read(self, account: str, stream: str) -> Counter[bytes]:
        wire = self.wires[account]
        last = (await wire.api(f"STREAM.INFO.{stream}"))["state"]["last_seq"]
        return Counter([(await wire.stored(stream, {"seq": it}))[1] for it in range(1, last + 1)])


class Run:
    def __init__(self, binary: Path, version: str, folder: Path, count: int) -> None:
        self.binary, self.folder = str(binary.resolve()), folder
        self.accounts = [f"A{it:02}" for it in range(count)]
        self.old = Side("old", "nats-server" + ("" if version == "2.15" else f"-{version}"), folder, self.accounts)
        self.new = Side("new", self.binary, folder, self.accounts)
        # By account and stream: the streams that get its messages.
        self.flows: dict[tuple[str, str], list[tuple[str, str]]] = {}
        self.stored: dict[tuple[str, str], set[bytes]] = defaultdict(set)
        self.worked: dict[str, set[bytes]] = defaultdict(set)
        self.finished: dict[str, set[bytes]] = defaultdict(set)
        self.counts: Counter[str] = Counter()
        self.faults: list[str] = []
        self.numbers, self.processes = itertools.count(), list[asyncio.subprocess.Process]()
        # An old server that is killed loses its last republished messages and acks, without a move too.
        self.may_lose: set[bytes] = set()

    async def create(self, account: str, name: str, **config: object) -> None:
        await self.old.wires[account].api(f"STREAM.CREATE.{name}", {"name": name, **config})

    async def plan(self) -> None:
        for own, following in itertools.zip_longest(self.accounts, self.accounts[1:]):
            # The names are random, so that their order is not that of the flow.
            first, second, third = random.sample(["A", "M", "Z"], 3)
            is_far = following and random.random() < 0.5
            target, subject = (following, f"out.{own}") if is_far else (own, "audit")
            await self.create(own, first, republish={"src": first, "dest": subject})
            await self.create(target, f"{second}_{own}", subjects=[subject])
            if random.random() < 0.5:
                await self.create(own, third, mirror={"name": first})
            else:
                await self.create(own, third, sources=[{"name": first}])
            self.flows[own, first] = [(own, first), (own, third), (target, f"{second}_{own}")]
            await self.create(own, "JOBS", retention=random.choice(["workqueue", "limits"]))
            config = {"durable_name": "W", "ack_policy": "explicit", "ack_wait": 3 * 10**9}
            await self.old.wires[own].api("CONSUMER.CREATE.JOBS.W", {"stream_name": "JOBS", "config": config})
            self.flows[own, "JOBS"] = []

    async def publish(self, side: Side, account: str, stream: str) -> bool:
        payload = b"%d" % next(self.numbers)
        is_stored = bool(await side.ask(account, stream, payload))
        if is_stored:
            self.stored[account, stream].add(payload)
        return is_stored

    async def work(self, side: Side, account: str, wait_s: float) -> bool:
        """Finishes the jobs of one pull. Returns whether there was one."""
        pull = side.wires[account].pull("JOBS", "W", {"batch": 5, "expires": int(wait_s * 1e9)})
        jobs: list[Reply] = []
        with contextlib.suppress(TimeoutError):
            jobs = [it for it in await asyncio.wait_for(pull, wait_s + 2) if not it.status]
        for job in jobs:
            self.counts["repeats"] += side is self.new and job.data in self.finished[account]
            self.worked[account].add(job.data)
            if await side.ask(account, job.reply_to, b"+ACK"):
                self.finished[account].add(job.data)
        return bool(jobs)

    async def application(self, account: str) -> None:
        while True:
            for key in [it for it in self.flows if it[0] == account]:
                await self.publish(self.old, *key)
            await self.work(self.old, account, 0.01)
            await asyncio.sleep(0.01)

    async def migrate(self, *words: str) -> asyncio.subprocess.Process:
        logins = {it: {side: {"user": it, "password": "p"} for side in ("from", "to")} for it in self.accounts}
        (file := self.folder / "accounts.json").write_text(json.dumps(logins))
        sides = ["--from", f"127.0.0.1:{self.old.port}", "--to", f"127.0.0.1:{self.new.port}"]
        command = [self.binary, "migrate", "--json", "--accounts", str(file), "--watch", "1s", *sides, *words]
        self.processes.append(await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE))
        return self.processes[-1]

    async def read_until(self, command: asyncio.subprocess.Process, step: str = "") -> list[Json]:
        assert command.stdout
        events: list[Json] = []
        while line := await asyncio.wait_for(command.stdout.readline(), PATIENCE_S):
            with (self.folder / "commands").open("ab") as log:
                log.write(b"%d %.3f %s" % (command.pid, time.time(), line))
            events.append(event := json.loads(line))
            self.counts["announced"] += event["messages"] if event["event"] == "repeats" else 0
            if event["event"] == step:
                break
        return events

    async def disturb(self, command: asyncio.subprocess.Process, fault: str) -> None:
        await asyncio.sleep(random.choice([0.003, 0.05, 0.5]) * random.random())
        if command.returncode is not None:
            return
        self.counts[fault] += 1
        if fault.endswith("server"):
            side = self.old if fault == "old server" else self.new
            before = {it for all_ in self.stored.values() for it in all_}
            side.server.kill()
            await side.start()
            if "checksums do not match" in side.server.log():
                raise SpoiledRound
            if side is self.old:
                self.may_lose |= set(sorted(before, key=int)[-100:])
                self.may_lose |= {it for all_ in self.stored.values() for it in all_} - before
        elif fault.startswith("freeze"):
            command.send_signal(signal.SIGSTOP)
            await self.read_until(await self.migrate("--cut-over" if fault == "freeze" else "--abort"))
            command.send_signal(signal.SIGCONT)
        else:
            command.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGHUP)

    async def check_sides(self, code: int, events: list[Json]) -> None:
        old = [await self.publish(self.old, *it) for it in self.flows]
        new = [await self.publish(self.new, *it) for it in self.flows]
        text = " ".join(it["text"] for it in events if it["event"] in ("error", "done"))
        has_advice = code < 0 or "--cut-over" in text or "--abort" in text
        if any(old) and any(new):
            self.faults.append(f"both sides take publishes after: {text}")
        elif not all(new) and (code == 0 or not (all(old) or has_advice)):
            self.faults.append(f"no side serves all streams after exit code {code}: {text}")

    async def check_contents(self) -> None:
        async def drain(account: str) -> None:
            # A job that was pending comes again after 3 s.
            until = time.monotonic() + 4
            while await self.work(self.new, account, 0.3) or time.monotonic() < until:
                pass

        await asyncio.gather(*map(drain, self.accounts))
        for (account, stream), targets in self.flows.items():
            stored = self.stored[account, stream]
            if stream == "JOBS" and (lost := stored - self.worked[account]):
                self.faults.append(f"{account} has lost the jobs {sorted(lost)[:9]}")
            for target in targets:
                found = await self.new.read(*target)
                lost = stored - found.keys() - (self.may_lose if "_" in target[1] else set())
                if lost or max(found.values(), default=1) > 1:
                    self.faults.append(f"{target} lacks {sorted(lost)[:9]}, or has a message twice")
        if self.counts["repeats"] > self.counts["announced"] and not self.may_lose:
            self.faults.append("more jobs have come again than were announced")

    async def move_with_faults(self, count: int) -> None:
        await self.plan()
        applications = [asyncio.create_task(self.application(it)) for it in self.accounts]
        try:
            await self.read_until(await self.migrate(), "following")
            for left in range(count, -3, -1):
                command, events = await self.migrate("--cut-over"), list[Json]()
                if left > 0:
                    events = await self.read_until(command, random.choice(STEPS))
                    await self.disturb(command, random.choice(FAULTS))
                events += await self.read_until(command)
                await self.check_sides(code := await command.wait(), events)
                if code == 0:
                    break
            else:
                raise Failure("the cut-over does not succeed")
        finally:
            for task in applications:
                task.cancel()
        await self.check_contents()
        self.counts["messages"] = sum(map(len, self.stored.values()))

    async def measure(self, streams: int) -> None:
        keys = [(self.accounts[it % len(self.accounts)], f"S{it}") for it in range(streams)]
        for account, name in keys:
            await self.create(account, name)
            config = {"stream_name": name, "config": {"durable_name": "W", "ack_policy": "explicit"}}
            await self.old.wires[account].api(f"CONSUMER.CREATE.{name}.W", config)
            await asyncio.gather(*(self.publish(self.old, account, name) for _ in range(10)))
        follower = await self.migrate()
        await self.read_until(follower, "following")
        command = await self.migrate("--cut-over")
        await self.read_until(command, "pausing")
        began = time.monotonic()
        opened = (await self.read_until(command, "opened"))[-1]
        print(f"publishers wait {opened.get('seconds', 0):.2f} s, workers {time.monotonic() - began:.2f} s; ", end="")
        await self.read_until(command)
        if await command.wait() or any([(await self.new.read(*it)).keys() != self.stored[it] for it in keys]):
            self.faults.append("the streams have not moved")

    async def perform(self, options: argparse.Namespace) -> int:
        try:
            await asyncio.gather(self.old.start(), self.new.start())
            await (self.measure(options.streams) if options.streams else self.move_with_faults(options.faults))
        except SpoiledRound:
            self.counts["streams that nats-server has lost, so the round has ended unchecked"] += 1
        except (Failure, TimeoutError) as failure:
            self.faults.append(repr(failure))
        finally:
            for process in self.processes:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
            self.old.server.kill()
            self.new.server.kill()
        return kills.report(+self.counts, self.faults, self.folder)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/soak/live-migration organisation",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("binary", type=Path)
    parser.add_argument("--versions", default="2.10,2.12,2.15", help="of nats-server, one after the other")
    parser.add_argument("--accounts", type=int, default=4)
    parser.add_argument("--faults", type=int, default=4, help="at most so many in a move")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--streams", type=int, default=0)
    options, code = parser.parse_args(), 0
    for version in options.versions.split(",") * options.rounds:
        print(f"from nats-server {version}: ", end="", flush=True)
        run = Run(options.binary, version, Path(tempfile.mkdtemp(prefix="live-migration-")), options.accounts)
        code |= asyncio.run(run.perform(options))
    return code


if __name__ == "__main__":
    sys.exit(main())
