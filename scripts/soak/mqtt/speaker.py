"""One client of a dialogue: its side of the session, and what it has seen."""

import contextlib
import socket
from collections.abc import Callable
from dataclasses import dataclass, field

import packets
from connection import Connection
from packets import Message, Packet
from steps import Connect

from scripts.shared.processes import Failure

# No wildcard matches it.
MARKS = "$marks"


@dataclass(frozen=True)
class Delivery:
    message: Message
    dup: bool
    # Whether the session has had this message under this packet identifier, and not finished it.
    again: bool


@dataclass
class Seen:
    """During one step."""

    answers: list[tuple[str, tuple[int, ...]]] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list)
    # The topic and payload of each message for which PUBREL has come.
    released: list[tuple[str, bytes]] = field(default_factory=list)


NAMES = {
    packets.CONNACK: "CONNACK",
    packets.PUBACK: "PUBACK",
    packets.PUBREC: "PUBREC",
    packets.PUBCOMP: "PUBCOMP",
    packets.SUBACK: "SUBACK",
    packets.UNSUBACK: "UNSUBACK",
    packets.PINGRESP: "PINGRESP",
}


class Speaker:
    def __init__(self, port: int, terms: Connect, seen: Seen) -> None:
        self.connection = Connection(port, terms.version)
        self.terms, self.version, self.answers, self.seen = terms, terms.version, terms.answers, seen
        self.is_persistent = terms.expiry > 0 if terms.version == packets.V5 else not terms.clean
        self.unfinished: dict[int, Message] = {}
        self.owed: list[tuple[int, int]] = []
        self.unreleased: set[int] = set()
        self.replies: list[Packet] = []
        self.aliases: dict[int, str] = {}
        self.mark = b""
        self.last_id = 0

    def connect(self, before: "Speaker | None") -> None:
        terms = self.terms
        self.send(packets.connect(self.version, terms.client, terms.clean, terms.expiry, terms.will))
        present, code = self.expect(packets.CONNACK, 0)
        if code:
            raise Failure(f"{terms.client} is refused with {code:#x}")
        if present and before:
            self.unfinished = before.unfinished
        if not present:
            self.send(packets.subscribe(self.version, self.new_id(), ((MARKS, 1),)))
            self.expect(packets.SUBACK, self.last_id)

    def new_id(self) -> int:
        self.last_id += 1
        return self.last_id

    def send(self, data: bytes) -> None:
        self.connection.send(data)

    def read_until(self, holds: Callable[[], object], what: str) -> None:
        try:
            while not holds():
                self.take(self.connection.receive())
        except OSError as error:
            raise Failure(f"{self.terms.client} waits for {what}: {error}; it has {self.replies}") from error

    def reply(self, kind: int, packet_id: int) -> tuple[int, ...]:
        self.read_until(lambda: self.replies, NAMES[kind])
        packet = self.replies.pop(0)
        if (packet.kind, packet.id) != (kind, packet_id):
            raise Failure(f"{self.terms.client} waits for {NAMES[kind]} {packet_id}, and gets {packet}")
        return packet.codes

    def expect(self, kind: int, packet_id: int) -> tuple[int, ...]:
        """As `reply`, for an answer that is compared."""
        codes = self.reply(kind, packet_id)
        self.seen.answers.append((NAMES[kind], codes))
        return codes

    def take(self, packet: Packet) -> None:
        if message := packet.message:
            known = self.unfinished.get(packet.id)
            if known and (known.topic, known.payload) != (message.topic, message.payload):
                raise Failure(f"{self.terms.client} gets {packet} under the identifier of {known}")
            if message.topic == MARKS:
                self.mark = message.payload
            else:
                self.seen.deliveries.append(Delivery(message, packet.dup, known is not None))
            if message.qos:
                self.unfinished[packet.id] = message
                self.owed.append((packets.PUBACK if message.qos == 1 else packets.PUBREC, packet.id))
        elif packet.kind == packets.PUBREL:
            released = self.unfinished.get(packet.id, Message("an unknown identifier", b""))
            self.seen.released.append((released.topic, released.payload))
            self.unreleased.discard(packet.id)
            self.owed.append((packets.PUBCOMP, packet.id))
        else:
            self.replies.append(packet)
        self.pay()

    def pay(self) -> None:
        """Sends those of the owed acknowledgements that `answers` allows."""
        owed, self.owed = self.owed, []
        for kind, packet_id in owed:
            if self.answers == "none" or (self.answers == "half" and kind == packets.PUBCOMP):
                self.owed.append((kind, packet_id))
                continue
            self.send(packets.acknowledge(kind, packet_id))
            if kind == packets.PUBREC:
                self.unreleased.add(packet_id)
            else:
                self.unfinished.pop(packet_id, None)

    def ping(self) -> None:
        self.send(packets.frame(packets.PINGREQ))
        self.reply(packets.PINGRESP, 0)

    def catch_up(self, mark: bytes) -> None:
        self.read_until(lambda: self.mark == mark, f"the mark {mark.decode()}")
        self.read_until(lambda: not self.unreleased, "PUBREL")
        self.ping()

    def hang_up(self, last_words: bytes = b"") -> None:
        self.send(last_words)
        with contextlib.suppress(OSError):
            self.connection.socket.shutdown(socket.SHUT_WR)
        self.await_end()

    def await_end(self) -> None:
        """Reads until the broker has closed its side. What still comes is not acknowledged."""
        self.answers = "none"
        with contextlib.closing(self.connection), contextlib.suppress(ConnectionError):
            while True:
                self.take(self.connection.receive())
