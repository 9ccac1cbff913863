"""The messages of the kill test, and the promises that only MQTT makes about them."""

from collections import Counter

from packets import Message

from scripts.shared.ledger import Ledger

# All topics are one log in the ledger.
LOG = "topics"
# Each third message is retained. A topic gets the next one only after several kills.
TOPICS = 100


def message_of(publisher: str, qos: int, number: int) -> Message:
    payload = f"{publisher} {qos} {number} ".encode() + b"." * (number * 37 % 300)
    return Message(f"ledger/{publisher}/{number % TOPICS}", payload, qos, retain=number % 3 == 0)


class MqttLedger(Ledger):
    """Adds the checks of order, of QoS 2 and of retained messages."""

    def __init__(self) -> None:
        super().__init__()
        # The number of the last acknowledged retained message of each topic.
        self.retained: dict[str, int] = {}
        # The readers that must get each publisher's messages one after the other.
        self.ordered: set[str] = set()
        # With several session stores, that holds only within each topic.
        self.is_spread = False
        self.highest: Counter[tuple[str, str]] = Counter()

    def acknowledge_publish(self, publisher: str, qos: int, number: int) -> None:
        message = message_of(publisher, qos, number)
        self.acknowledge(LOG, f"{publisher} {number}")
        with self.lock:
            if message.retain:
                self.retained[message.topic] = max(number, self.retained.get(message.topic, 0))

    def identify(self, message: Message) -> tuple[str, int]:
        publisher, qos, number = message.payload.decode().split()[:3]
        sent = message_of(publisher, int(qos), int(number))
        if (message.topic, message.payload) != (sent.topic, sent.payload):
            self.report(f"nobody has sent {message}")
        return publisher, int(number)

    def deliver_publish(self, reader: str, message: Message) -> None:
        publisher, number = self.identify(message)
        if not self.deliver(reader, f"{publisher} {number}"):
            if message.qos == 2:
                self.report(f"{reader} gets message {number} of {publisher} twice at QoS 2")
            return
        with self.lock:
            lane = (reader, message.topic if self.is_spread else publisher)
            highest = self.highest[lane]
            if reader in self.ordered and (number < highest if self.is_spread else number != highest + 1):
                self.report(f"{reader} gets message {number} of {publisher} after {highest}")
            self.highest[lane] = max(number, highest)

    def retained_now(self) -> dict[str, int]:
        with self.lock:
            return dict(self.retained)

    def check_retained(self, promised: dict[str, int], found: list[Message]) -> None:
        numbers = dict(sorted((message.topic, self.identify(message)[1]) for message in found))
        self.counts["retained messages checked"] += len(promised)
        for topic, number in promised.items():
            if numbers.get(topic, 0) < number:
                self.report(f"{topic} retains {numbers.get(topic)}, but {number} was acknowledged")
