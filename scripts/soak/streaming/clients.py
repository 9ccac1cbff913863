"""Clients of NATS Streaming on threads. Each registers once, and repeats unanswered requests."""

import itertools
import random
import threading
import time
from collections.abc import Callable

from wire import Connection, Fields, decode, encode, text

from scripts.shared.ledger import Ledger
from scripts.shared.processes import Failure

CLUSTER = "test-cluster"
REPEAT_S = 1.0
PUBLISHES_IN_FLIGHT = 10


class Client(threading.Thread):
    def __init__(self, name: str, channel: str, ports: Callable[[], list[int]], ledger: Ledger) -> None:
        super().__init__(name=name, daemon=True)
        self.channel, self.ledger = channel, ledger
        self.connection = Connection(f"_INBOX.{name}", ports)
        self.inboxes = (f"_INBOX.{name}.{number}" for number in itertools.count())
        self.heartbeat_inbox = next(self.inboxes)
        # Counts acks or deliveries.
        self.progress = 0

    def run(self) -> None:
        try:
            hello = encode({1: self.name, 2: self.heartbeat_inbox, 3: 1, 4: self.name})
            error = text(self.ask(f"_STAN.discover.{CLUSTER}", hello), 5)
            # An earlier copy of the request may have registered the client.
            self.expect(error, "", "stan: clientID already registered")
            self.work()
        except Failure as failure:
            self.ledger.report(f"{self.name}: {failure}")

    def work(self) -> None:
        raise NotImplementedError

    def handle(self, subject: str, fields: Fields) -> None:
        raise NotImplementedError

    def expect(self, error: str, *allowed: str) -> None:
        if error not in allowed:
            raise Failure(f"the server answers {error!r}")

    def read(self, awaited: str = "") -> Fields | None:
        """Handles one message, or gives it if it has the awaited subject."""
        if message := self.connection.receive():
            subject, reply, body = message
            if subject == awaited:
                return decode(body)
            if subject == self.heartbeat_inbox:
                self.connection.publish(reply, b"")
            else:
                self.handle(subject, decode(body))
        return None

    def ask(self, subject: str, body: bytes) -> Fields:
        while True:
            reply, end = next(self.inboxes), time.monotonic() + REPEAT_S
            self.connection.publish(f"{subject} {reply}", body)
            while time.monotonic() < end:
                if (answer := self.read(reply)) is not None:
                    return answer


class Publisher(Client):
    def __init__(self, name: str, channel: str, ports: Callable[[], list[int]], ledger: Ledger) -> None:
        super().__init__(name, channel, ports, ledger)
        self.is_publishing = True
        self.ack_inbox = next(self.inboxes)
        # The time at which each unacknowledged message is sent again.
        self.open: dict[int, float] = {}

    def text_of(self, number: int) -> str:
        return f"{self.name} {number} " + "." * (number * 37 % 300)

    def work(self) -> None:
        numbers, pause_end = itertools.count(1), 0.0
        while True:
            now = time.monotonic()
            # The pause lets the readers keep up.
            if self.is_publishing and not self.open and now > pause_end:
                self.open = dict.fromkeys(itertools.islice(numbers, PUBLISHES_IN_FLIGHT), 0.0)
                pause_end = now + 0.03
            for number in [number for number, due in self.open.items() if due < now]:
                body = encode({1: self.name, 2: str(number), 3: self.channel, 5: self.text_of(number), 6: self.name})
                self.connection.publish(f"_STAN.pub.{CLUSTER}.{self.channel} {self.ack_inbox}", body)
                self.open[number] = now + REPEAT_S
            self.read()

    def handle(self, subject: str, fields: Fields) -> None:
        if subject != self.ack_inbox:
            return
        number, error = int(text(fields, 1)), text(fields, 2)
        if error.startswith("stan:"):
            raise Failure(f"a publish gets {error!r}")
        if error:
            self.ledger.counts[f"publishes refused with {error!r}"] += 1
        elif self.open.pop(number, None) is not None:
            self.ledger.acknowledge(self.channel, self.text_of(number))
            self.progress += 1


class Reader(Client):
    """Subscribes to new messages only, so that a lost position loses messages."""

    # Names the time between two kills. `None` until the servers have recovered.
    calm: int | None = 0

    def __init__(self, kind: str, channel: str, ports: Callable[[], list[int]], ledger: Ledger) -> None:
        super().__init__(f"{channel}-{kind}", channel, ports, ledger)
        self.group = "group" if kind.startswith("member") else ""
        self.durable = "" if kind == "plain" else "durable"
        self.takes_breaks = kind == "away"
        # The members of a group are one reader in the ledger.
        self.reader = f"{channel}-{self.group or kind}"
        self.inbox = self.ack_inbox = ""
        self.has_subscribed = False
        # What it has acknowledged since it has subscribed, by `calm`.
        self.acks: dict[int | None, set[int]] = {}

    def work(self) -> None:
        while True:
            self.subscribe()
            end = time.monotonic() + random.uniform(0.1, 1.5)
            while not self.takes_breaks or time.monotonic() < end:
                self.read()
            if self.close() and (calm := Reader.calm) is not None:
                self.ledger.settle(self.reader, self.acks.get(calm, set()))
            time.sleep(random.uniform(0, 0.5))

    def subscribe(self) -> None:
        self.acks = {}
        self.inbox = next(self.inboxes)
        while True:
            fields: dict[int, int | str | bytes] = {1: self.name, 2: self.channel, 3: self.group, 4: self.inbox}
            answer = self.ask(f"_STAN.sub.{CLUSTER}", encode(fields | {5: 200, 6: 1, 7: self.durable}))
            if not (error := text(answer, 3)):
                self.ack_inbox, self.has_subscribed = text(answer, 2), True
                return
            if error.startswith("stan:"):
                # An earlier copy of the request has made the subscription.
                self.expect(error, "stan: duplicate durable registration")
            else:
                self.ledger.counts[f"subscriptions refused with {error!r}"] += 1
            self.close()

    def close(self) -> bool:
        """Whether the server has confirmed it. Otherwise an earlier copy of the request did it."""
        self.ack_inbox = ""
        error = text(self.ask(f"_STAN.subclose.{CLUSTER}", encode({1: self.name, 2: self.channel, 3: self.inbox})), 3)
        self.expect(error, "", "stan: invalid subscription", "stan: unknown channel")
        return not error

    def handle(self, subject: str, fields: Fields) -> None:
        if subject == self.inbox and self.ack_inbox:
            sequence = int(text(fields, 1))
            self.ledger.deliver(self.reader, text(fields, 4))
            self.ledger.check_sequence(self.channel, sequence, text(fields, 4), self.name)
            self.ledger.check_unsettled(self.reader, sequence)
            self.acks.setdefault(Reader.calm, set()).add(sequence)
            self.connection.publish(self.ack_inbox, encode({1: self.channel, 2: sequence}))
            self.progress += 1
