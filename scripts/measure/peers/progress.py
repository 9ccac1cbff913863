"""Measures a broker between the lines of progress that its own load tool prints.

The tools are Java programs, which are slow at first. So their first seconds do not count.
"""

import contextlib
import re
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from cost import Cost
from jobs import MEASURED_S, WINDOW, Figures
from programs import Program

from scripts.shared.processes import PATIENCE_S, Failure

POLL_S = 0.01
# Tools print rounded rates, and go on for a moment after their last line.
LEAST, MOST = 0.95, 1.2
COMPLAINT = re.compile(r"ERROR|Exception|nacked: [1-9]")


@dataclass(frozen=True)
class Sample:
    at_s: float
    messages: int
    processor_ns: int


class Progress:
    """`count` returns the messages so far from the whole lines of the tool's output."""

    def __init__(self, tool: Program, cost: Cost, count: Callable[[str], int]) -> None:
        self.tool, self.cost, self.count = tool, cost, count
        self.samples: list[Sample] = []
        self.bytes_read = 0

    def messages(self) -> int:
        return self.samples[-1].messages if self.samples else 0

    def read(self) -> None:
        if (size := self.tool.log.stat().st_size) == self.bytes_read:
            return
        self.bytes_read, output = size, self.tool.output()
        if complaint := COMPLAINT.search(output):
            raise Failure(f"{self.tool.name} complains:\n{output[max(0, complaint.start() - 200) :][:2000]}")
        messages = self.count(output[: output.rfind("\n") + 1])
        if messages > self.messages():
            self.samples.append(Sample(time.monotonic(), messages, self.cost.processor_ns()))

    def follow(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not is_done():
            time.sleep(POLL_S)
            self.read()
            self.tool.check_alive()
            if time.monotonic() > deadline:
                raise self.tool.failure(f"has not moved its messages within {PATIENCE_S:.0f} s")

    def next_sample(self) -> Sample:
        known = len(self.samples)
        self.follow(lambda: len(self.samples) > known)
        return self.samples[-1]

    @contextlib.contextmanager
    def resumed(self) -> Iterator[None]:
        """Afterwards, the tool is paused, and its lines so far are read."""
        self.tool.process.send_signal(signal.SIGCONT)
        yield
        self.tool.check_alive()
        self.tool.process.send_signal(signal.SIGSTOP)
        self.read()

    def follow_for(self, seconds: float) -> None:
        """From the last line to another one. One that comes a little early is good enough."""
        end_s = self.samples[-1].at_s + seconds - 0.2
        self.follow(lambda: self.samples[-1].at_s >= end_s)

    def steady(self, warm_up_s: int) -> Figures:
        """For a tool that goes on until it is ended. The warm-up begins with its next line."""
        self.next_sample()
        self.follow_for(warm_up_s)
        first = self.samples[-1]
        self.follow_for(MEASURED_S)
        return self.between(first, self.samples[-1])

    def second_half(self) -> Figures:
        """For a tool that has read all messages. Its last line may cover idle time."""
        whole = self.samples[:-1] or self.samples
        return self.between(whole[(len(whole) - 1) // 2], whole[-1])

    def between(self, first: Sample, last: Sample) -> Figures:
        messages = last.messages - first.messages
        if not messages:
            raise self.tool.failure("has read the messages too soon for a measurement")
        spent_ns = last.processor_ns - first.processor_ns
        return Figures(messages, messages / (last.at_s - first.at_s), spent_ns / messages, self.cost.memory_bytes())


def sum_of(pattern: str) -> Callable[[str], int]:
    return lambda output: sum(map(int, re.findall(pattern, output)))


def check_counts(what: str, count: int, of_what: str, expected: int) -> None:
    if not expected * LEAST <= count <= expected * MOST + WINDOW:
        raise Failure(f"{count:,} messages were {what}, but {expected:,} were {of_what}")
