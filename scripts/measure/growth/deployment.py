"""Servers on loopback with what they have used, and the requests that fill them."""

import argparse
import asyncio
import contextlib
import json
import os
import re
import signal
import sys
import tempfile
import time
import urllib.request
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from pathlib import Path
from typing import Any

from scripts.shared.jetstream import Json, Refused
from scripts.shared.processes import (
    PATIENCE_S,
    Broker,
    Failure,
    NotYet,
    free_port,
    wait_until,
)
from scripts.shared.wire import Wire

HOST = "127.0.0.1"
ADMIN = {"user": "admin", "pass": "admin"}
MIB = 1 << 20


class Server(Broker):
    def __init__(self, binary: str, folder: Path, lines: str) -> None:
        self.name, self.monitor = folder.name, free_port()
        self.lines = f'server_name: {self.name}\nlisten: "{HOST}:{free_port()}"\nhttp: "{HOST}:{self.monitor}"\n{lines}'
        super().__init__([binary], folder, "")
        self.configure([])

    def configure(self, accounts: Iterable[str]) -> None:
        further = "".join(
            f"{name} {{ jetstream: enabled, users: [{{user: {name}, password: p}}] }}\n" for name in accounts
        )
        (self.folder / "conf").write_text(
            f"{self.lines}\nno_auth_user: app\nsystem_account: SYS\naccounts {{\n{further}"
            "APP { jetstream: enabled, users: [{user: app, password: p}] }\n"
            "SYS { users: [{user: admin, password: admin}] }\n}\n"
        )

    def reload(self, accounts: Iterable[str]) -> None:
        def reloads() -> int:
            return self.log().count("Reloaded server configuration")

        before = reloads()
        self.configure(accounts)
        os.kill(int(self.proc.name), signal.SIGHUP)
        wait_until(lambda: reloads() > before, f"{self.name} reloads")

    @property
    def proc(self) -> Path:
        assert self.process, "it runs"
        return Path(f"/proc/{self.process.pid}")

    def seconds(self) -> float:
        """Its processor time. Unlike `stat`, the process's clock is exact."""
        return time.clock_gettime((~int(self.proc.name) << 3) | 2)

    def resident(self) -> int:
        return int((self.proc / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def page(self, path: str) -> bytes:
        with urllib.request.urlopen(f"http://{HOST}:{self.monitor}{path}", timeout=PATIENCE_S) as answer:
            return bytes(answer.read())

    def metric(self, name: str) -> float:
        return sum(map(float, re.findall(rf"^{name}\b\S* (\S+)$", self.page("/metrics").decode(), re.MULTILINE)))

    async def connect(self, login: Json | None = None) -> Wire:
        return await Wire.connect(HOST, self.port, login)


class Deployment:
    """One server, or a cluster that may grow."""

    def __init__(self, binary: str, folder: Path, size: int, lines: str, jetstream: str) -> None:
        self.binary, self.folder, self.replicas = binary, folder, size
        self.lines = f'{lines}\njetstream {{ store_dir: "store"\n{jetstream}\n}}\n'
        self.routes = [free_port() for _ in range(size)]
        self.servers: list[Server] = []

    def add(self) -> None:
        place, lines = len(self.servers), self.lines
        if self.replicas > 1:
            port = self.routes[place] if place < self.replicas else free_port()
            routes = json.dumps([f"nats://{HOST}:{port}" for port in self.routes])
            lines += f'cluster {{ name: C, listen: "{HOST}:{port}", routes: {routes} }}'
        self.servers.append(Server(self.binary, self.folder / f"n{place + 1}", lines))
        self.servers[-1].start()

    def seconds(self) -> float:
        return sum(server.seconds() for server in self.servers)

    def stream(self, name: str, **fields: object) -> tuple[str, Json]:
        """The request that creates it."""
        config = {"name": name, "subjects": [f"{name}.>"], "num_replicas": self.replicas, "max_consumers": 1_000_000}
        return f"STREAM.CREATE.{name}", {**config, **fields}

    async def ready_client(self) -> Wire:
        wire = await self.servers[0].connect()
        await until(lambda: wire.api(*self.stream("READY")))
        await wire.api("STREAM.DELETE.READY")
        return wire


@contextlib.contextmanager
def deployment(binary: str, size: int, lines: str = "", jetstream: str = "") -> Iterator[Deployment]:
    with tempfile.TemporaryDirectory() as folder:
        own = Deployment(binary, Path(folder), size, lines, jetstream)
        try:
            for _ in range(size):
                own.add()
            yield own
        finally:
            for server in own.servers:
                server.kill()


def consumer(stream: str, name: str, **fields: object) -> tuple[str, Json]:
    """The request that creates it."""
    config = {"name": name, "durable_name": name, "ack_policy": "explicit", **fields}
    return f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config}


async def until(attempt: Callable[[], Awaitable[Json]], within_s: float = PATIENCE_S) -> Json:
    deadline = time.monotonic() + within_s
    while True:
        try:
            return await asyncio.wait_for(attempt(), PATIENCE_S)
        except NotYet as why:
            if time.monotonic() > deadline:
                raise Failure(f"not within {within_s:.0f} s: {why}") from why
            await asyncio.sleep(0.1)


async def call_all(wire: Wire, requests: Iterable[tuple[str, Json]], at_once: int = 64) -> None:
    rest = iter(requests)

    async def call_some() -> None:
        for subject, body in rest:
            await wire.api(subject, body)

    await asyncio.gather(*(call_some() for _ in range(at_once)))


async def flood(wire: Wire, subjects: list[str], rounds: int, payload: bytes = b"x" * 16) -> None:
    """Publishes to the subjects in turn. Only the last message of each piece is acknowledged."""
    lines = [b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload) for subject in subjects]
    step = max(1, min(10_000, MIB // len(payload)))
    ends = [min(start + step, len(lines)) - 1 for start in range(0, len(lines), step)]
    pieces = [(b"".join(lines[end - end % step : end]), subjects[end]) for end in ends]
    for _ in range(rounds):
        for piece, last in pieces:
            wire.write(piece)
            await wire.request(last, payload)


def parser(description: str | None) -> argparse.ArgumentParser:
    own = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    own.add_argument("binary", type=lambda text: os.path.abspath(text) if "/" in text else text)
    return own


def run(main: Coroutine[Any, Any, list[str]]) -> None:
    """Exits with an error if `main` returns some misses."""
    try:
        misses = asyncio.run(main)
    except (Failure, Refused) as failure:
        misses = [str(failure)]
    if misses:
        sys.exit("\n".join(f"missed: {miss}" for miss in misses))
