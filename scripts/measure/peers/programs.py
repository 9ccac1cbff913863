"""Starts programs, and ends them whatever happens."""

import contextlib
import os
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from scripts.shared.processes import Failure, free_port, wait_until

Command = Sequence[str | int | Path]

TOOL_PATIENCE_S = 300
GRACE_S = 3


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="field-") as folder:
        yield Path(folder).resolve()


def free_ports(count: int) -> list[int]:
    ports: set[int] = set()
    while len(ports) < count:
        ports.add(free_port())
    return list(ports)


class Program:
    """A process in a group of its own. Its output goes to a file in its folder."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], log: Path) -> None:
        self.name, self.process, self.log = name, process, log

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def failure(self, what: str) -> Failure:
        return Failure(f"{self.name} {what}. Its output ends with:\n{self.output()[-2000:]}")

    def check_alive(self) -> None:
        if (code := self.process.poll()) is not None:
            raise self.failure(f"has ended with {code}")

    def wait_for_port(self, port: int) -> None:
        def listens() -> bool:
            self.check_alive()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        wait_until(listens, f"{self.name} listens", pause_s=0.1)

    def finish(self) -> str:
        """Waits for a successful end, and returns the output."""
        try:
            if code := self.process.wait(TOOL_PATIENCE_S):
                raise self.failure(f"has ended with {code}")
        except subprocess.TimeoutExpired:
            raise self.failure(f"has not ended within {TOOL_PATIENCE_S} s") from None
        return self.output()

    def interrupt(self) -> None:
        """trunkline-bench ends its servers after one signal, and does so at once after two."""
        for _ in range(2):
            self.process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(GRACE_S)


@contextlib.contextmanager
def started(name: str, command: Command, folder: Path, environment: Mapping[str, str] = {}) -> Iterator[Program]:
    """At the end, the program's group is killed: its data is of no use afterwards."""
    with tempfile.NamedTemporaryFile(dir=folder, suffix=".log") as log:
        process = subprocess.Popen(
            list(map(str, command)),
            cwd=folder,
            env={**os.environ, "TMPDIR": str(folder), "LC_ALL": "C.UTF-8", **environment},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            yield Program(name, process, Path(log.name))
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def output_of(name: str, command: Command, folder: Path, environment: Mapping[str, str] = {}) -> str:
    with started(name, command, folder, environment) as program:
        return program.finish()
