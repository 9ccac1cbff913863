"""Cuts the power of servers' disks under load, and checks that nothing acknowledged is lost.

A kill proves no flush, because the kernel keeps its cache. So each server has a file system
in an image of its own. A cut stops the process, shuts that file system down without a flush, kills
the process, and mounts the image again. Some cuts also hit the next start. Every second cut also
tears the writes that were not flushed: a random half of their sectors arrives.

The load has many streams with small messages, two with large waves, a bucket, a mirror, consumers
of a stream and of a work queue, and MQTT devices. After each cut, the checks are that
  - the servers start, become healthy, and do not take the cut for damage,
  - after a cut of all three, two of them serve before the third starts, unless sectors were torn,
  - each stream has each acknowledged message, unchanged, and never gives a sequence twice,
  - each key and each retained topic has its last acknowledged value, or a later one,
  - no message comes again after its ack was confirmed,
  - the mirror has its origin's messages without a gap, and
  - the persistent MQTT session is there, and gets each acknowledged message.
At the end everything is read again, in a cluster from each server in turn. Before the first cut, a
single server must also need no more than one commit of its file system for an acknowledgement.

With `--durability written`, a stream may lose a tail of its messages and confirmed acks, but only
if all of its servers are cut. The script prints these losses, and checks that
  - they were acknowledged within about a second before the cut,
  - the stream skips 65,536 sequences, theirs among them,
  - the stream's info and a server's log name the first skipped sequence,
  - no other stream reports a loss, and no message is lost that a stream's info has shown, and
  - the replicas are equal at the end.

Without a number of cuts, all three kinds run with their defaults. The images and logs stay if a
check fails. BINARY can be nats-server too.
"""

import argparse
import asyncio
import contextlib
import functools
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

from devices import PUBLISHERS, Devices
from losses import AGE_MAX_S, REPORT, Cut
from streams import Stream, Streams, flood, until

from scripts.shared import kills
from scripts.shared.disks import FILE_SYSTEMS, CannotCut, Disk, hide_mounts
from scripts.shared.ledger import Ledger
from scripts.shared.processes import Broker, Failure, NotYet, wait_until
from scripts.shared.wire import Wire

# For each kind of cut: the servers, those that lose power, and the default number of cuts.
KINDS = {"single": (1, 1, 100), "one-of-three": (3, 1, 20), "all-three": (3, 3, 50)}
DISK_MIB = 1024
# Half of the time for which members that doubt their logs wait for an absent one.
MAJORITY_WAIT_S = 30
# The exit code that test harnesses take for a skip.
CANNOT_CUT = 77
# Now and then the load lasts until late writes are due, and files of the write-ahead log are used again.
LONG_ROUND_EVERY, LONG_ROUND_S = 20, (5.0, 7.0)
ROUND_S = (0.15, 0.6)
# On a slow machine a round goes on, for up to 3 s, until it has this much to lose.
ROUND_GOALS = {"acknowledged messages": 300, "confirmed acks": 10, "MQTT messages": 10}
SETTINGS = """
listen: "127.0.0.1:-1"
mqtt { host: 127.0.0.1, port: -1 }
"""
DURABILITIES = {
    "flushed": "jetstream { store_dir: disk }\n",
    "written": "jetstream { store_dir: disk, durability: written }\n",
}
DAMAGE = re.compile(r"^.*\[(?:WRN|ERR)\].*(?:damaged|lost data).*$", re.MULTILINE)


class Machine(Broker):
    def __init__(self, command: list[str], folder: Path, settings: str, file_system: str) -> None:
        super().__init__(command, folder, SETTINGS + settings)
        self.disk = Disk(folder / "disk", DISK_MIB, file_system)
        self.cached: dict[tuple[Path, int], bytes] = {}
        self.reports_read = 0

    def read_reports(self) -> list[str]:
        """The new lines of the log that report a loss, also from a start that was cut."""
        lines = (self.folder / "log").read_text(errors="replace").splitlines()
        reports = list(filter(REPORT.search, lines))[self.reports_read :]
        self.reports_read += len(reports)
        return reports

    def mqtt_port(self) -> int:
        if found := re.search(r"MQTT clients on mqtt://127\.0\.0\.1:(\d+)", self.log()):
            return int(found[1])
        raise Failure(f"{self.folder.name} does not listen for MQTT")


def cut_power(victims: list[Machine], tears: bool = False) -> None:
    """A process that ran on could see errors, or false successes, that no real cut shows it."""
    for victim in victims:
        victim.check_alive()
    for victim in victims:
        assert victim.process
        victim.process.send_signal(signal.SIGSTOP)
    for victim in victims:
        if tears:
            assert victim.process
            os.waitpid(victim.process.pid, os.WUNTRACED)
        victim.cached = victim.disk.read_fresh_files() if tears else {}
        victim.disk.cut()
    for victim in victims:
        victim.kill()


class Run:
    def __init__(self, machines: list[Machine], victim_count: int, ledger: Ledger, is_written: bool) -> None:
        self.is_written = is_written
        self.machines, self.victim_count, self.ledger = machines, victim_count, ledger
        self.streams, self.devices = Streams(ledger, len(machines)), Devices(ledger)

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[list[Wire]]:
        with contextlib.ExitStack() as stack:
            wires = []
            for machine in self.machines:
                wire = await until("a connection", functools.partial(Wire.connect, "127.0.0.1", machine.port))
                wires.append(stack.enter_context(contextlib.closing(wire)))
            yield wires

    def starts_two_first(self) -> bool:
        """After torn sectors, or with `written`, two servers cannot know what they have lost."""
        return self.victim_count == 3 and not self.is_written and self.ledger.counts["cuts"] % 2 == 1

    def mqtt_port(self) -> int:
        return random.choice(self.machines).mqtt_port()

    def start(self, machines: list[Machine]) -> None:
        for machine in machines:
            if not machine.process:
                machine.launch()
        wait_until(lambda: all(machine.listens() for machine in machines), "the servers start")
        wait_until(lambda: all(kills.page(it, "/healthz") for it in self.machines), "the servers are healthy", 0.02)
        for machine in machines:
            if found := [it for it in DAMAGE.findall(machine.log()) if not (self.is_written and REPORT.search(it))]:
                self.ledger.report(f"{machine.folder.name} takes the cut for damage: {found[0]}")

    async def check_flushes(self, wire: Wire, disk: Disk) -> None:
        """One commit of a file system flushes a loop device at most twice."""
        await wire.api("STREAM.CREATE.ALONE", {"name": "ALONE"})
        before, messages = disk.flushes(), 300
        for _ in range(messages):
            await wire.request("ALONE", b"x")
        if (each := (disk.flushes() - before) / messages) > 3:
            self.ledger.report(f"an acknowledgement costs {each:.1f} flushes of the device")

    async def begin(self, is_flushed: bool) -> None:
        self.start(self.machines)
        async with self.connected() as wires:
            if len(wires) == 1:
                await self.check_flushes(wires[0], self.machines[0].disk)
            for stream in self.streams.all:
                await stream.create(wires[0])
        await self.devices.create(self.mqtt_port())
        if self.is_written:
            # The first cut must not be allowed to lose the MQTT session.
            await asyncio.sleep(AGE_MAX_S)
            self.ledger.counts.update({"messages lost within the bound": 0, "acks lost within the bound": 0})
        for machine in self.machines if is_flushed else []:
            machine.disk.flush()

    async def load_and_cut(self, victims: list[Machine], seconds: float) -> Cut:
        counts = self.ledger.counts
        async with self.connected() as wires:
            jobs = self.streams.jobs(wires)
            jobs += [self.devices.publish(self.mqtt_port(), number) for number in range(PUBLISHERS)]
            jobs.append(self.devices.subscribe(self.mqtt_port()))
            if self.starts_two_first():
                jobs.append(flood(wires[0]))
            if self.is_written:
                jobs += [stream.watch(random.choice(wires)) for stream in self.streams.small[:2]]
            tasks, before = [asyncio.create_task(job) for job in jobs], counts.copy()
            try:
                await asyncio.sleep(seconds)
                for _ in range(300):
                    if all(counts[what] - before[what] >= goal for what, goal in ROUND_GOALS.items()):
                        break
                    await asyncio.sleep(0.01)
                cut = Cut(counts["cuts"], time.monotonic(), [it.folder.name for it in victims], len(self.machines))
                cut_power(victims, tears=counts["cuts"] % 2 == 0)
                # Acknowledgements that are on their way count too, and a majority goes on alone.
                await asyncio.sleep(0.02 if len(victims) == len(self.machines) else random.uniform(0.02, 0.5))
            finally:
                for task in tasks:
                    if not task.cancel():
                        task.result()
        return cut

    async def cut(self) -> None:
        counts, victims = self.ledger.counts, random.sample(self.machines, self.victim_count)
        counts["cuts"] += 1
        is_long = counts["cuts"] % LONG_ROUND_EVERY == 4
        cut = await self.load_and_cut(victims, random.uniform(*(LONG_ROUND_S if is_long else ROUND_S)))
        for victim in victims:
            victim.disk.remount()
            counts["torn files"] += victim.disk.tear(victim.cached)
        if random.random() < 0.15:
            for victim in victims:
                victim.launch()
            await asyncio.sleep(random.uniform(0, 0.15))
            cut_power(victims)
            counts["more cuts during a start"] += 1
            for victim in victims:
                victim.disk.remount()
        if self.starts_two_first():
            await self.serve_without_one(victims)
        self.start(victims)
        if self.is_written:
            await self.excuse(cut)
        await self.check(is_whole=False)

    async def serve_without_one(self, victims: list[Machine]) -> None:
        """Starts two of three servers. The meta group and each replicated stream must get a leader."""
        pair = random.sample(victims, 2)
        for machine in pair:
            machine.launch()
        wait_until(lambda: all(machine.listens() for machine in pair), "two servers start")

        wire = await until("a connection", functools.partial(Wire.connect, "127.0.0.1", pair[0].port))
        with contextlib.closing(wire):
            waits = {"the meta group": asyncio.create_task(until("the meta group", lambda: wire.api("STREAM.NAMES")))}
            waits |= {it.name: asyncio.create_task(it.info(wire)) for it in self.streams.all if it.replicas > 1}
            await asyncio.wait(waits.values(), timeout=MAJORITY_WAIT_S)
            leaderless = [name for name, wait in waits.items() if wait.cancel()]

        self.ledger.counts["starts of two servers"] += 1
        if leaderless:
            names = " and ".join(machine.folder.name for machine in pair)
            raise Failure(f"{names} have no leader for {', '.join(leaderless)}")

    async def excuse(self, cut: Cut) -> None:
        """Checks the reports of losses, and withdraws the promises that the cut was allowed to break."""
        streams = self.streams.published
        async with self.connected() as wires:
            # A stream that stores again has made its report.
            probes = await asyncio.gather(*(stream.probe(random.choice(wires)) for stream in streams))
            cut.reports = [line for machine in self.machines for line in machine.read_reports()]
            pairs = zip(streams, probes, strict=True)
            await asyncio.gather(*(stream.excuse(random.choice(wires), cut, probe) for stream, probe in pairs))
        if cut.reports and not cut.is_total:
            self.ledger.report(f"a loss is reported, though only {cut.victims} lost power: {cut.reports[0]}")
        cut.print_losses()
        await self.devices.excuse(self.mqtt_port(), cut)

    async def check(self, is_whole: bool) -> None:
        async with self.connected() as wires:
            await asyncio.gather(*(stream.check(random.choice(wires), is_whole) for stream in self.streams.all))
            if is_whole and self.is_written:
                await asyncio.gather(*(stream.check_equal(wires[0]) for stream in self.streams.all))
        if not self.ledger.faults:
            await self.devices.check(self.mqtt_port())

    async def make_leader(self, wire: Wire, stream: Stream, name: str) -> None:
        async def attempt() -> None:
            leader = (await wire.api(f"STREAM.INFO.{stream.name}"))["cluster"].get("leader")
            if leader != name:
                await wire.api(f"STREAM.LEADER.STEPDOWN.{stream.name}", {"placement": {"preferred": name}})
                raise NotYet(f"{leader} leads")

        await until(f"{name} leads {stream.name}", attempt)

    async def play(self, cuts: int, is_flushed: bool) -> None:
        await self.begin(is_flushed)
        while self.ledger.counts["cuts"] < cuts and not self.ledger.faults:
            await self.cut()
        for what in ROUND_GOALS:
            if self.ledger.counts[what] < self.ledger.counts["cuts"]:
                self.ledger.report(f"the load has had too few {what} to prove anything")
        replicated = [stream for stream in self.streams.all if stream.replicas > 1]
        for machine in self.machines:
            if self.ledger.faults:
                return
            async with self.connected() as wires:
                await asyncio.gather(*(self.make_leader(wires[0], it, machine.folder.name) for it in replicated))
            await self.check(is_whole=True)


def try_kind(kind: str, cuts: int, command: list[str], options: argparse.Namespace) -> int:
    """Gives the exit code."""
    server_count, victim_count, _ = KINDS[kind]
    expects_loss, is_written = options.expect_loss, options.durability == "written"
    folder, ledger, began = Path(tempfile.mkdtemp(prefix="power-cuts-")), Ledger(), time.monotonic()
    with contextlib.ExitStack() as stack:
        machines = []
        for name, settings in kills.settings_by_name(server_count > 1).items():
            machines.append(Machine(command, folder / name, DURABILITIES[options.durability] + settings, options.file_system))
            stack.callback(machines[-1].disk.close)
            stack.callback(machines[-1].kill)
        try:
            # A server that does not flush would otherwise lose the streams themselves.
            asyncio.run(Run(machines, victim_count, ledger, is_written).play(cuts, is_flushed=expects_loss))
        except Failure as failure:
            ledger.report(str(failure))
    print(f"{kind}, {time.monotonic() - began:.0f} s: ", end="")
    if not expects_loss:
        return kills.report(ledger.counts, ledger.faults, folder)
    lost, acknowledged = ledger.counts["lost messages"], ledger.counts["acknowledged messages"]
    print(f"{lost} of {acknowledged} acknowledged messages are lost after {ledger.counts['cuts']} cuts")
    if not lost:
        return kills.report(ledger.counts, [*ledger.faults, "no loss was seen"], folder)
    shutil.rmtree(folder)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(
        "scripts/power-cuts", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", metavar="BINARY")
    for kind, (_, _, default) in KINDS.items():
        parser.add_argument(f"--{kind}", dest=kind, type=int, metavar="CUTS", help=f"default: {default}")
    parser.add_argument("--file-system", choices=FILE_SYSTEMS, default="ext4", help="default: %(default)s")
    parser.add_argument("--durability", choices=DURABILITIES, default="flushed", help="default: %(default)s")
    parser.add_argument("--shards", type=int, default=2, help="default: %(default)s")
    parser.add_argument(
        "--expect-loss", action="store_true", help="pass only if messages are lost, as with nats-server's default"
    )
    options = parser.parse_args()
    wanted = {kind: cuts for kind in KINDS if (cuts := getattr(options, kind)) is not None}
    if min(wanted.values(), default=1) < 1:
        parser.error("a number of cuts must be at least 1")
    if not (program := shutil.which(options.binary)):
        parser.error(f"{options.binary} is no program")
    if os.geteuid():
        parser.error("needs root, for loop devices")
    command = [os.path.abspath(program)]
    if not subprocess.run([*command, "--version"], capture_output=True, check=True).stdout.startswith(b"nats-server"):
        command += ["--shards", str(options.shards), "--placement", "spread"]
    hide_mounts()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Stopped."))
    wanted = wanted or {kind: default for kind, (_, _, default) in KINDS.items()}
    try:
        return max(try_kind(kind, cuts, command, options) for kind, cuts in wanted.items())
    except CannotCut:
        print(f"No power cut has taken place: this kernel cannot shut down {options.file_system}.")
        return CANNOT_CUT


if __name__ == "__main__":
    sys.exit(main())
