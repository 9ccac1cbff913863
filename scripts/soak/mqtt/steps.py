"""The steps of a dialogue, and the dialogue of a seed.

A step that does not fit the state of its client is skipped. So each part of a dialogue is one too.
"""

import random
from dataclasses import dataclass
from typing import Literal

import packets
from packets import V3, V5, Message, Properties

CLIENTS = ("ann", "bob", "cat", "dan")
TOPICS = ("a", "a/b", "a/b", "a/c", "a/b/c", "b", "b/b", "/a", "a/", "a//c", "a.b/c d", "ü/b", "$x/b")
FILTERS = (*TOPICS, "#", "+", "a/#", "a/#", "a/+", "+/b", "+/+", "a/+/c", "a/b/#", "/#", "+/#", "$x/#")
HOUR = 3600
NO_LOCAL = 4

# What a client acknowledges: everything, everything but PUBREL, or nothing.
Answers = Literal["all", "half", "none"]
Ending = Literal["disconnect", "drop", "with will", "end session"]


@dataclass(frozen=True)
class Connect:
    """A takeover, if the client is connected."""

    client: str
    version: int
    clean: bool
    expiry: int
    will: Message | None = None
    answers: Answers = "all"


@dataclass(frozen=True)
class Leave:
    client: str
    how: Ending


@dataclass(frozen=True)
class Subscribe:
    client: str
    filters: tuple[tuple[str, int], ...]
    identifier: int


@dataclass(frozen=True)
class Unsubscribe:
    client: str
    filters: tuple[str, ...]


@dataclass(frozen=True)
class Publish:
    client: str
    messages: tuple[Message, ...]
    alias: int


@dataclass(frozen=True)
class Repeat:
    """Sends a message of QoS 2 twice before PUBREL, and reconnects in between if it `drops`."""

    client: str
    message: Message
    drops: bool


@dataclass(frozen=True)
class Answer:
    """With "all", the client also sends the acknowledgements that it owes."""

    client: str
    answers: Answers


@dataclass(frozen=True)
class Crew:
    """The members of a shared subscription all come, or all go."""

    client: str
    filter: str
    qos: int
    persistent: tuple[bool, ...]


Step = Connect | Leave | Subscribe | Unsubscribe | Publish | Repeat | Answer | Crew


class Author:
    def __init__(self, seed: int) -> None:
        self.random = pick = random.Random(seed)
        # Few topics make subscriptions and retained messages meet often.
        self.topics = pick.sample(TOPICS, pick.randint(2, 6))
        self.filters = self.topics + pick.sample(FILTERS, 5)
        self.shareable = [text for text in self.filters if not text.startswith("$")]
        self.versions = {client: pick.choice((V3, V5, V5)) for client in CLIENTS}
        self.online: set[str] = set()
        self.messages = 0
        kinds = ((False, False), (True, True), (True, True, True))
        self.crews = [Crew(name, pick.choice(self.shareable), pick.randrange(3), pick.choice(kinds)) for name in "xy"]

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def properties(self) -> Properties:
        pick = self.random
        names = (b"k", b"k", b"K", b"two words", b"Nats-Msg-Id", "ü".encode(), b"")
        values = (b"v", b"", b" padded ", b"a:b", "é".encode())
        possible: list[tuple[int, packets.Value]] = [
            (packets.FORMAT, 1),
            (packets.MESSAGE_EXPIRY, HOUR * pick.randint(1, 9)),
            (packets.CONTENT_TYPE, pick.choice((b"text/plain", b" odd; type "))),
            (packets.RESPONSE_TOPIC, pick.choice(TOPICS).encode()),
            (packets.CORRELATION, pick.randbytes(pick.randint(1, 20))),
            *((packets.USER, (pick.choice(names), pick.choice(values))) for _ in range(4)),
        ]
        return tuple(pick.sample(possible, pick.randint(1, len(possible)))) if self.chance(0.5) else ()

    def message(self, source: str, qos: int) -> Message:
        """Its payload is unique. Messages with the same first word and topic must stay in order."""
        self.messages += 1
        payload = f"{source}-qos{qos} {self.messages}".encode() + b"." * self.random.choice((0, 0, 0, 0, 0, 150, 5000))
        return Message(self.random.choice(self.topics), payload, qos, self.chance(0.3), self.properties())

    def publish(self, client: str) -> Publish:
        pick = self.random
        if self.chance(0.08):
            return Publish(client, (Message(pick.choice(self.topics), b"", pick.randrange(3), True),), 0)
        # Brokers may take a message of QoS 2 at PUBLISH or at PUBREL, so a burst has one QoS.
        qos = pick.randrange(3)
        burst = tuple(self.message(client, qos) for _ in range(pick.choice((1, 1, 2, 5))))
        return Publish(client, burst, pick.choice((0, 0, 1, 2)))

    def connect(self, client: str) -> Connect:
        self.online.add(client)
        version = self.versions[client] if self.chance(0.9) else self.random.choice((V3, V5))
        clean = self.chance(0.25)
        expiry = HOUR if version == V5 and self.chance(0.8) else 0
        will = self.message(f"will{self.messages}", self.random.randrange(3)) if self.chance(0.4) else None
        return Connect(client, version, clean, expiry, will, self.answers() if self.chance(0.3) else "all")

    def answers(self) -> Answers:
        choices: tuple[Answers, ...] = ("all", "half", "none")
        return self.random.choice(choices)

    def filter(self, client: str) -> str:
        """In a group of its own, a client must get all messages."""
        if self.chance(0.1):
            text = self.random.choice(self.shareable)
            return f"$share/{client}/{text}"
        return self.random.choice(self.filters)

    def subscribe(self, client: str) -> Subscribe:
        pick, filters = self.random, []
        for _ in range(pick.choice((1, 1, 1, 2, 3))):
            text, options = self.filter(client), pick.choice((0, 1, 1, 2, 2))
            if self.chance(0.5):
                options |= pick.randrange(4) << 2 | pick.randrange(3) << 4
            filters.append((text, options & ~NO_LOCAL if text.startswith("$share") else options))
        return Subscribe(client, tuple(filters), pick.choice((0, pick.randint(1, 99), pick.randint(1, 2**28 - 1))))

    def step(self) -> Step:
        pick = self.random
        client = pick.choice(CLIENTS)
        if client not in self.online and (not self.online or self.chance(0.5)):
            return self.connect(client)
        client = pick.choice(sorted(self.online))
        weights = {"publish": 36, "subscribe": 20, "unsubscribe": 6, "takeover": 6, "leave": 13}
        weights |= {"repeat": 4, "answer": 10, "crew": 5}
        match pick.choices(list(weights), list(weights.values()))[0]:
            case "publish":
                return self.publish(client)
            case "subscribe":
                return self.subscribe(client)
            case "unsubscribe":
                return Unsubscribe(client, tuple(self.filter(client) for _ in range(pick.randint(1, 3))))
            case "takeover":
                return self.connect(client)
            case "leave":
                self.online.remove(client)
                endings: tuple[Ending, ...] = ("disconnect", "disconnect", "drop", "drop", "with will", "end session")
                return Leave(client, pick.choice(endings))
            case "repeat":
                return Repeat(client, self.message(client, 2), self.chance(0.7))
            case "answer":
                return Answer(client, self.answers())
            case _:
                return pick.choice(self.crews)


def dialogue(seed: int, length: int) -> list[Step]:
    """At its end, each client fetches what its session still has."""
    author = Author(seed)
    steps = [author.step() for _ in range(length)]
    return steps + [Connect(client, author.versions[client], False, HOUR) for client in CLIENTS]
