"""Brokers as processes on loopback."""

import contextlib
import random
import re
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

PATIENCE_S = 60.0
# Matches the log of a Trunkline or nats-server that has started, and captures its client port.
NATS_READY = r"client connections on \S+:(\d+).*Server is ready"


class Failure(Exception):
    """A broker has done something that it must not do, or has not done something in time."""


class NotYet(Exception):
    """Tells a function `until` to try again, and why."""


def wait_until(holds: Callable[[], object], what: str, pause_s: float = 0.005) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > deadline:
            raise Failure(f"not within {PATIENCE_S:.0f} s: {what}")
        time.sleep(pause_s)


def free_port() -> int:
    """Below the ports of outgoing connections, so that none takes it while its server is down."""
    while True:
        with socket.socket() as probe, contextlib.suppress(OSError):
            port = random.SystemRandom().randrange(10_000, 32_000)
            probe.bind(("127.0.0.1", port))
            return port


class Broker:
    """A program with its folder. It can be killed and started again."""

    def __init__(self, command: list[str], folder: Path, settings: str, ready: str = NATS_READY) -> None:
        folder.mkdir()
        (folder / "conf").write_text(settings)
        self.command, self.folder, self.ready = command, folder, ready
        self.process: subprocess.Popen[bytes] | None = None
        # The port that `ready` has found. 0 while the broker is down.
        self.port = 0
        self.log_start = 0

    def launch(self) -> None:
        with (self.folder / "log").open("ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen(
                [*self.command, "-c", "conf"], cwd=self.folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def start(self) -> None:
        self.launch()
        wait_until(self.listens, f"{self.folder.name} starts")

    def listens(self) -> bool:
        self.check_alive()
        if found := re.search(self.ready, self.log(), re.DOTALL):
            self.port = int(found[1])
        return bool(found)

    def log(self) -> str:
        """Since the last start."""
        return (self.folder / "log").read_bytes()[self.log_start :].decode(errors="replace")

    def check_alive(self) -> None:
        if self.process and self.process.poll() is not None:
            raise Failure(f"{self.folder.name} has ended with {self.process.returncode}:\n{self.log()[-2000:]}")

    def kill(self) -> None:
        self.port = 0
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None
