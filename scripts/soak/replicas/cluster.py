"""Three server processes, each in a network namespace of its own.

This process is the router between them, and reaches all of them whatever is cut.
"""

import asyncio
import contextlib
import ctypes
import json
import os
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scripts.shared.disks import Disk
from scripts.shared.processes import NotYet

Json = dict[str, Any]

CONFIG = """
server_name: %(name)s
port: 4222
http_port: 8222
lame_duck_grace_period: "1s"
lame_duck_duration: "30s"
%(memory_limit)s
jetstream { store_dir: "%(store)s", max_file_store: %(store_mib)dMB, max_memory_store: 64MB, sync_interval: always }
cluster {
  name: chaos
  port: 6222
  no_advertise: true
  routes: ["nats://10.0.0.2:6222", "nats://10.0.1.2:6222", "nats://10.0.2.2:6222"]
}
"""
# How long healing may take. Other programs may run beside this one.
PATIENCE_SECONDS = 90
CLONE_NEWNET = 0x40000000
libc = ctypes.CDLL(None, use_errno=True)


class Failure(Exception):
    """A check has failed, and the cluster is of no use for further faults."""


def call(function: Callable[..., int], *arguments: int) -> None:
    if function(*arguments):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def run(command: str, *paths: Path) -> None:
    subprocess.run([*command.split(), *paths], check=True)


def new_network() -> int:
    """Moves this thread into an empty network, and returns its descriptor."""
    call(libc.unshare, CLONE_NEWNET)
    run("ip link set lo up")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


@dataclass(frozen=True)
class Machines:
    """The sizes of the three servers in MiB."""

    # Without disks of their own, the stores are plain folders.
    disks: tuple[int, ...] = ()
    max_file_store: tuple[int, ...] = (1024, 1024, 1024)
    memory_limit: int | None = None


class Server:
    def __init__(self, index: int, program: str, folder: Path, router: int, machines: Machines) -> None:
        self.name, self.address = f"s{index}", f"10.0.{index}.2"
        self.program, self.router = program, router
        # What an upgrade starts.
        self.next_program = program
        self.store = folder / self.name
        self.config, self.log = self.store.with_suffix(".conf"), self.store.with_suffix(".log")
        self.process: subprocess.Popen[bytes] | None = None
        self.store.mkdir()
        self.disk = Disk(self.store, machines.disks[index]) if machines.disks else None
        settings = {
            "name": self.name,
            "store": self.store,
            "store_mib": machines.max_file_store[index],
            "memory_limit": f"memory_limit: {machines.memory_limit}MB" if machines.memory_limit else "",
        }
        self.config.write_text(CONFIG % settings)
        self.network = new_network()
        with self.inside():
            run(
                f"ip link add name wire type veth peer name {self.name} netns /proc/{os.getpid()}/fd/{router}"
            )
            run(f"ip address add {self.address}/24 dev wire")
            run("ip link set wire up")
            run(f"ip route add default via 10.0.{index}.1")
        run(f"ip address add 10.0.{index}.1/24 dev {self.name}")
        run(f"ip link set {self.name} up")

    @contextlib.contextmanager
    def inside(self) -> Iterator[None]:
        call(libc.setns, self.network, CLONE_NEWNET)
        try:
            yield
        finally:
            call(libc.setns, self.router, CLONE_NEWNET)

    def start(self) -> None:
        with self.inside(), self.log.open("a") as log:
            self.process = subprocess.Popen([self.program, "-c", self.config], stdout=log, stderr=log)

    def signal(self, number: int) -> None:
        assert self.process
        self.process.send_signal(number)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def peak_mib(self) -> int:
        """The most memory that the process has had."""
        assert self.process
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) >> 10

    def cpu_seconds(self) -> float:
        assert self.process
        user, system = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    async def page(self, path: str) -> tuple[int, Json]:
        """The status and the body of a monitoring page."""
        try:
            async with asyncio.timeout(5):
                reader, writer = await asyncio.open_connection(self.address, 8222)
                with contextlib.closing(writer):
                    writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
                    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            return int(head.split()[1]), json.loads(body)
        except (OSError, IndexError, ValueError) as error:
            raise NotYet(f"{self.name} does not answer {path}: {error!r}") from error


class Cluster:
    def __init__(self, program: str, folder: Path, machines: Machines) -> None:
        self.folder = folder
        router = new_network()
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self.servers = [Server(index, program, folder, router, machines) for index in range(3)]
        self.rules: list[str] = []

    def note(self, event: str) -> None:
        """Writes a line that can be read beside the servers' logs."""
        with (self.folder / "events.log").open("a") as log:
            print(f"{time.strftime('%T')}.{int(time.time() % 1 * 1000):03} {event}", file=log)

    def others(self, server: Server) -> list[Server]:
        return [other for other in self.servers if other is not server]

    def cut(self, pairs: Iterable[tuple[Server, Server]]) -> None:
        """Drops the packets from the first server of each pair to the second, without a word."""
        for sender, receiver in pairs:
            self.rules.append(f"from {sender.address} to {receiver.address} blackhole")
            run(f"ip rule add {self.rules[-1]}")
            self.note(f"cut from {sender.name} to {receiver.name}")

    def narrow(self, mbit: int) -> None:
        """Limits each direction between two servers, with a queue of 100 ms. Clients are not limited."""
        for receiver in self.servers:
            device = f"dev {receiver.name}"
            run(f"tc qdisc add {device} root handle 1: htb")
            for number, sender in enumerate(self.others(receiver), 1):
                run(f"tc class add {device} parent 1: classid 1:{number} htb rate {mbit}mbit quantum 65536")
                run(f"tc qdisc add {device} parent 1:{number} bfifo limit {mbit * 12_500}")
                run(f"tc filter add {device} parent 1: protocol ip u32 match ip src {sender.address} flowid 1:{number}")
        self.note(f"the routes carry {mbit} Mbit/s")

    def heal(self) -> None:
        while self.rules:
            run(f"ip rule delete {self.rules.pop()}")
        self.note("the network is whole")

    def start(self, *servers: Server) -> None:
        for server in servers:
            self.note(f"start {server.name}")
            server.start()

    def kill(self, *servers: Server) -> None:
        self.check_processes()
        # All get the signal before the first is waited for.
        for server in servers:
            if server.process:
                server.process.kill()
        for server in servers:
            server.kill()
            self.note(f"killed {server.name}")

    def check_processes(self) -> None:
        for server in self.servers:
            if server.process and server.process.poll() is not None:
                raise Failure(f"{server.name} has ended with {server.process.returncode}")

    async def until(self, what: str, attempt: Callable[[], Awaitable[Any]]) -> Any:
        """Returns the result of the first attempt that does not raise `NotYet`."""
        end = time.monotonic() + PATIENCE_SECONDS
        while True:
            self.check_processes()
            try:
                return await attempt()
            except NotYet as reason:
                if time.monotonic() > end:
                    raise Failure(f"not within {PATIENCE_SECONDS} s: {what}: {reason}") from reason
            await asyncio.sleep(0.2)

    async def await_health(self, *servers: Server) -> None:
        """Waits for the /healthz of these servers, or of all."""

        async def check() -> None:
            for server in servers or self.servers:
                status, body = await server.page("/healthz")
                if status != 200:
                    raise NotYet(f"{server.name} says {body}")

        await self.until("health", check)
        self.note(f"healthy: {' '.join(server.name for server in servers) or 'all'}")
