"""The processor time and memory of a broker's processes."""

import contextlib
import os
import time
from collections.abc import Sequence
from pathlib import Path

from programs import Program

# The names of a JVM's threads that compile. Their work is warm-up, and is not counted.
COMPILERS = ("C1 CompilerThre", "C2 CompilerThre")


def with_descendants(pids: list[int]) -> list[int]:
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parents[int(stat.parent.name)] = int(stat.read_text().rsplit(")", 1)[1].split()[1])
    family, generation = [], pids
    while generation:
        family += generation
        generation = [pid for pid, parent in parents.items() if parent in generation]
    return family


def clock_of(pid: int) -> int:
    """As clock_getcpuclockid(3): the time in /proc/PID/stat, without its steps of 10 ms."""
    return ~pid << 3 | 2


class Cost:
    """Covers all threads of these programs and of the children that they have now."""

    def __init__(self, servers: Sequence[Program]) -> None:
        self.servers = servers
        self.pids = with_descendants([server.process.pid for server in servers])
        self.compilers = []
        for pid in self.pids:
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(OSError):
                    if (thread / "comm").read_text().startswith(COMPILERS):
                        self.compilers.append(thread / "schedstat")

    def processor_ns(self) -> int:
        for server in self.servers:
            server.check_alive()
        spent_ns = sum(time.clock_gettime_ns(clock_of(pid)) for pid in self.pids)
        return spent_ns - sum(int(path.read_text().split()[0]) for path in self.compilers)

    def memory_bytes(self) -> int:
        pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids)
        return pages * os.sysconf("SC_PAGE_SIZE")
