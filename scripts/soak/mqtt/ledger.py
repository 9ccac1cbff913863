"""What servers have acknowledged to publishers, and what subscribers have got."""

import threading
from collections import Counter, defaultdict

from packets import Message

# Each third message is retained. A topic gets the next one only after several kills.
TOPICS = 100


def message_of(publisher: str, qos: int, number: int) -> Message:
    payload = f"{publisher} {qos} {number} ".encode() + b"." * (number * 37 % 300)
    return Message(f"ledger/{publisher}/{number % TOPICS}", payload, qos, retain=number % 3 == 0)


class Ledger:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.faults: list[str] = []
        self.counts: Counter[str] = Counter()
        self.acknowledged: set[tuple[str, int]] = set()
        # The number of the last acknowledged retained message of each topic.
        self.retained: dict[str, int] = {}
        self.delivered: dict[str, set[tuple[str, int]]] = defaultdict(set)
        # The readers that must get each publisher's messages one after the other.
        self.ordered: set[str] = set()
        self.highest: Counter[tuple[str, str]] = Counter()

    def acknowledge(self, publisher: str, qos: int, number: int) -> None:
        message = message_of(publisher, qos, number)
        with self.lock:
            self.acknowledged.add((publisher, number))
            if message.retain:
                self.retained[message.topic] = max(number, self.retained.get(message.topic, 0))

    def identify(self, message: Message) -> tuple[str, int]:
        publisher, qos, number = message.payload.decode().split()[:3]
        sent = message_of(publisher, int(qos), int(number))
        if (message.topic, message.payload) != (sent.topic, sent.payload):
            self.faults.append(f"nobody has sent {message}")
        return publisher, int(number)

    def deliver(self, reader: str, message: Message) -> None:
        publisher, number = self.identify(message)
        with self.lock:
            self.counts["deliveries"] += 1
            if (publisher, number) in self.delivered[reader]:
                if message.qos == 2:
                    self.faults.append(f"{reader} gets message {number} of {publisher} twice at QoS 2")
                self.counts["repeated at QoS 1"] += message.qos == 1
                return
            self.delivered[reader].add((publisher, number))
            highest = self.highest[reader, publisher]
            if reader in self.ordered and number != highest + 1:
                self.faults.append(f"{reader} gets message {number} of {publisher} after {highest}")
            self.highest[reader, publisher] = max(number, highest)

    def missing(self, reader: str) -> list[tuple[str, int]]:
        with self.lock:
            return sorted(self.acknowledged - self.delivered[reader])

    def retained_now(self) -> dict[str, int]:
        with self.lock:
            return dict(self.retained)

    def check_retained(self, promised: dict[str, int], found: list[Message]) -> None:
        numbers = dict(sorted((message.topic, self.identify(message)[1]) for message in found))
        self.counts["retained messages checked"] += len(promised)
        for topic, number in promised.items():
            if numbers.get(topic, 0) < number:
                self.faults.append(f"{topic} retains {numbers.get(topic)}, but {number} was acknowledged")
