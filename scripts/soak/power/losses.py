"""What a cut may lose with `durability: written`, and how the servers must report it."""

import re
from dataclasses import dataclass, field

from scripts.shared.ledger import Ledger

# The servers promise about a second.
AGE_MAX_S = 1.25
SKIP = 65_536
REPORT = re.compile(r"may have lost messages from sequence (\d+) on")


@dataclass
class Cut:
    number: int
    at: float
    # The names of the servers that have lost power, and the number of all servers.
    victims: list[str]
    server_count: int
    # The lines of the logs that report a loss, until a stream takes them as its own.
    reports: list[str] = field(default_factory=list)
    # For each stream, how long before the cut its lost messages were acknowledged.
    lost_ages_s: dict[str, list[float]] = field(default_factory=dict)

    @property
    def is_total(self) -> bool:
        return len(self.victims) == self.server_count

    def may_lose(self, acknowledged_at: float) -> bool:
        return self.at - acknowledged_at <= AGE_MAX_S

    def take_reports(self, stream: str) -> set[int]:
        """The sequences from which the logs say that this stream may have lost messages."""
        own = [line for line in self.reports if re.search(rf"\b{stream}\b", line)]
        self.reports = [line for line in self.reports if line not in own]
        return {int(first) for line in own for first in REPORT.findall(line)}

    def print_losses(self) -> None:
        if lost := {stream: ages for stream, ages in sorted(self.lost_ages_s.items()) if ages}:
            streams = ", ".join(f"{len(ages)} of {stream}" for stream, ages in lost.items())
            oldest_ms = max(0, *map(max, lost.values())) * 1000
            print(f"cut {self.number} loses messages acknowledged in its last {oldest_ms:.0f} ms: {streams}", flush=True)


@dataclass
class Ack:
    sent_at: float
    confirmed_at: float
    is_lost: bool = False


class Acks:
    """The confirmed acks of a consumer. An ack proves to be lost when its message comes again."""

    def __init__(self, ledger: Ledger, stream: str) -> None:
        self.ledger, self.stream = ledger, stream
        # The acks since the last cut, by their sequences.
        self.recent: dict[int, Ack] = {}
        # The acks that each cut was allowed to lose, and those of them that may still prove lost.
        self.tails: list[list[Ack]] = []
        self.doubtful: dict[int, Ack] = {}

    def excuse(self, cut: Cut, skipped: range) -> None:
        """If the stream has reported a loss, the messages of the last acks may come again."""
        if skipped:
            tail = {it: ack for it, ack in self.recent.items() if cut.may_lose(ack.confirmed_at) and it not in skipped}
            for sequence in tail:
                del self.ledger.settled_at[self.stream][sequence]
            self.doubtful |= tail
            self.tails.append(list(tail.values()))
        self.recent = {}

    def note_delivery(self, sequence: int) -> None:
        if ack := self.doubtful.pop(sequence, None):
            ack.is_lost = True
            self.ledger.counts["acks lost within the bound"] += 1

    def check_tails(self) -> None:
        """No ack has survived a cut that lost an earlier one. The consumer must be drained."""
        for tail in self.tails:
            lost = [ack.confirmed_at for ack in tail if ack.is_lost]
            kept = [ack.sent_at for ack in tail if not ack.is_lost]
            if lost and kept and min(lost) < max(kept):
                self.ledger.report(f"the consumer of {self.stream} has lost an ack, but kept a later one")
