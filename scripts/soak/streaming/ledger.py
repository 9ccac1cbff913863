"""What servers have acknowledged to publishers, and what readers have got."""

import threading
from collections import Counter, defaultdict


class Ledger:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.faults: list[str] = []
        self.counts: Counter[str] = Counter()
        # Names the time between two kills. `None` until the servers have recovered.
        self.calm: int | None = 0
        # The texts of each channel, and of each reader.
        self.acknowledged: dict[str, set[str]] = defaultdict(set)
        self.delivered: dict[str, set[str]] = defaultdict(set)
        self.texts: dict[tuple[str, int], str] = {}
        # The sequences that each reader has acknowledged before a confirmed close.
        self.settled: dict[str, set[int]] = defaultdict(set)

    def acknowledge(self, channel: str, text: str) -> None:
        with self.lock:
            self.acknowledged[channel].add(text)
            self.counts["acknowledged messages"] += 1

    def deliver(self, reader: str, channel: str, sequence: int, text: str) -> None:
        with self.lock:
            self.counts["deliveries"] += 1
            self.counts["repeated"] += text in self.delivered[reader]
            self.delivered[reader].add(text)
            if (first := self.texts.setdefault((channel, sequence), text)) != text:
                self.faults.append(f"message {sequence} of {channel} was {first[:40]!r}, and is {text[:40]!r}")
            if sequence in self.settled[reader]:
                self.faults.append(f"{reader} gets message {sequence} after its ack and a close")

    def settle(self, reader: str, sequences: set[int]) -> None:
        with self.lock:
            self.settled[reader] |= sequences
            self.counts["acks before a close"] += len(sequences)

    def missing(self, reader: str, channel: str) -> list[str]:
        with self.lock:
            return sorted(text.rstrip(".") for text in self.acknowledged[channel] - self.delivered[reader])
