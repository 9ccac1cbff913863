"""What servers have acknowledged to publishers, and what readers have got."""

import math
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable


class Ledger:
    """A message is known by a text. It belongs to a log: a stream, a channel, or all topics of MQTT."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.faults: list[str] = []
        self.counts: Counter[str] = Counter()
        # The messages of each log, and of each reader.
        self.acknowledged: dict[str, set[str]] = defaultdict(set)
        self.delivered: dict[str, set[str]] = defaultdict(set)
        # The messages of each log by their sequences, as servers have told them.
        self.sequences: dict[str, dict[int, str]] = defaultdict(dict)
        # For each reader, when a server confirmed its ack of a sequence.
        self.settled_at: dict[str, dict[int, float]] = defaultdict(dict)

    def report(self, fault: str) -> None:
        self.faults.append(f"{time.strftime('%T')} {fault}")

    def acknowledge(self, log: str, message: str) -> None:
        with self.lock:
            self.counts["acknowledged messages"] += message not in self.acknowledged[log]
            self.acknowledged[log].add(message)

    def deliver(self, reader: str, message: str) -> bool:
        """Returns whether the message is new to the reader."""
        with self.lock:
            is_new = message not in self.delivered[reader]
            self.delivered[reader].add(message)
            self.counts["deliveries"] += 1
            self.counts["repeated"] += not is_new
            return is_new

    def settle(self, reader: str, sequences: Iterable[int]) -> None:
        """A server has confirmed these acks."""
        with self.lock:
            for sequence in sequences:
                self.counts["confirmed acks"] += sequence not in self.settled_at[reader]
                self.settled_at[reader].setdefault(sequence, time.monotonic())

    def check_sequence(self, log: str, sequence: int, message: str, witness: str) -> None:
        """A sequence always has the same message."""
        with self.lock:
            if (first := self.sequences[log].setdefault(sequence, message)) != message:
                self.report(f"message {sequence} of {log} was {first[:40]!r}, and {witness} has {message[:40]!r}")

    def check_unsettled(self, reader: str, sequence: int, asked_at: float = math.inf) -> None:
        """A message does not come again if its ack was confirmed before the reader asked."""
        with self.lock:
            if (settled_at := self.settled_at[reader].get(sequence, math.inf)) < asked_at:
                age = time.monotonic() - settled_at
                self.report(f"{reader} gets message {sequence} again, {age:.1f} s after its ack was confirmed")

    def missing(self, reader: str, log: str) -> list[str]:
        with self.lock:
            return sorted(self.acknowledged[log] - self.delivered[reader])

    def check_delivered(self, reader: str, log: str) -> None:
        """The reader has got each acknowledged message."""
        if missing := self.missing(reader, log):
            self.report(f"{reader} lacks {len(missing)} messages, such as {[it[:40] for it in missing[:10]]}")
