"""Starts servers and tools, and reads what they cost."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from wire import PATIENCE_S, STREAM, Client, Failure

# A server is idle when it has used at most one tick of the clock in this time.
IDLE_S = 0.3
TICK_S = 1 / os.sysconf("SC_CLK_TCK")


def run(*command: str | Path) -> str:
    """The output of a tool. The user's settings for `nats` must not lead it to another server."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("NATS_")}
    done = subprocess.run(
        command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if done.returncode:
        said = (done.stdout + done.stderr)[-2000:]
        raise Failure(f"{' '.join(map(str, command))} ended with {done.returncode}:\n{said}")
    return done.stdout


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="moving-data-") as folder:
        yield Path(folder).resolve()


def files_in(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file()]


def bytes_on_disk(folder: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in files_in(folder))


class Server:
    """A running server, with a connection to it."""

    def __init__(self, process: subprocess.Popen[bytes], folder: Path) -> None:
        self.pid = process.pid
        deadline = time.monotonic() + PATIENCE_S
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(StopIteration, ValueError):
                ports = json.loads(next(folder.glob(f"*_{self.pid}.ports")).read_text())
                self.url: str = ports["nats"][0]
                self.client = Client(int(self.url.rsplit(":", 1)[1]))
                return
            time.sleep(0.01)
        raise Failure("the server does not start")

    def processor_s(self) -> float:
        fields = Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) * TICK_S

    def settle(self) -> None:
        """Waits until the server is idle and the disk has nothing left to write."""
        while True:
            spent_s = self.processor_s()
            os.sync()
            time.sleep(IDLE_S)
            if self.processor_s() - spent_s < 1.5 * TICK_S:
                return

    def measure(self, work: Callable[[], None]) -> tuple[float, float]:
        """The seconds of the work, and those of the processor, with what the server puts off."""
        began, spent_s = time.monotonic(), self.processor_s()
        work()
        took_s = time.monotonic() - began
        self.settle()
        return took_s, self.processor_s() - spent_s

    def nats(self, *arguments: str | Path) -> None:
        run("nats", "--no-context", "--server", self.url, "--timeout", "60s", *arguments)

    def back_up(self, archive: Path) -> None:
        self.nats("stream", "backup", "--no-progress", STREAM, archive)


@contextlib.contextmanager
def started(binary: str, store: Path, jetstream: str = "", more: str = "") -> Iterator[Server]:
    """A server on a store that outlives it. `jetstream` is text for that block, and `more` for the rest."""
    with scratch() as folder:
        settings = 'listen: "127.0.0.1:-1"\nports_file_dir: "."\nping_interval: "24h"\n' + more + "\n"
        (folder / "conf").write_text(f'{settings}jetstream {{\nstore_dir: "{store}"\n{jetstream}\n}}\n')
        with (folder / "log").open("wb") as log:
            process = subprocess.Popen([binary, "-c", "conf"], cwd=folder, stderr=log)
        try:
            server = Server(process, folder)
            with contextlib.closing(server.client):
                yield server
            process.terminate()
            process.wait(PATIENCE_S)
        except (Failure, OSError) as failure:
            lines = (folder / "log").read_text().splitlines()[-10:]
            raise Failure("\n".join([str(failure), f"The log of {binary} ends with:", *lines])) from failure
        finally:
            process.kill()
            process.wait()
