"""A client that asks the JetStream API, and fills a stream with JSON documents that all differ.

The load tools repeat one payload or make up bytes, so neither shows what compression does.
"""

import functools
import itertools
import json
import random
import socket
from typing import Any

STREAM = "ORDERS"
SUBJECTS = 100
# Messages that are written at once, and that may wait for their acknowledgements.
BATCH = 250
WINDOW = 1000
# Payloads repeat after so many bytes, which is more than a block of either server holds.
POOL_BYTES = 16 << 20
PATIENCE_S = 600

Json = dict[str, Any]


class Failure(Exception):
    """A server or a tool did not do what it should."""


def publish(subject: str, payload: bytes) -> bytes:
    return b"PUB %s inbox %d\r\n%s\r\n" % (subject.encode(), len(payload), payload)


def document(chance: random.Random, size: int) -> bytes:
    """Orders with fixed names and random values, cut to the size."""
    text = "["
    while len(text) < size:
        text += (
            f'{{"id":"{chance.getrandbits(64):016x}","customer":{chance.randrange(100_000)},'
            f'"status":"{chance.choice(("created", "paid", "shipped", "returned"))}",'
            f'"currency":"{chance.choice(("EUR", "USD", "JPY"))}",'
            f'"amount":{chance.uniform(1, 500):.2f},"quantity":{chance.randrange(1, 10)}}},'
        )
    return text[:size].encode()


@functools.cache
def batches(size: int) -> list[bytes]:
    chance = random.Random(1)
    return [
        b"".join(publish(f"orders.{at % SUBJECTS}", document(chance, size)) for at in range(BATCH))
        for _ in range(POOL_BYTES // (BATCH * size) + 1)
    ]


class Client:
    """A connection with one inbox."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.lines = self.socket.makefile("rb")
        self.lines.readline()
        self.socket.sendall(b'CONNECT {"verbose":false,"headers":true,"no_responders":true}\r\n')
        self.socket.sendall(b"SUB inbox 1\r\n")

    def close(self) -> None:
        self.lines.close()
        self.socket.close()

    def receive(self) -> bytes:
        """The payload of the next message. A status has none."""
        while line := self.lines.readline():
            words = line.split()
            if words[0] in (b"MSG", b"HMSG"):
                message = self.lines.read(int(words[-1]) + 2)
                return message[int(words[-2]) if words[0] == b"HMSG" else 0 : -2]
            if words[0] == b"-ERR":
                raise Failure(line.decode().strip())
        raise Failure("the server closed the connection")

    def request(self, what: str, body: Json | None = None) -> Json:
        self.socket.sendall(publish(f"$JS.API.{what}", json.dumps(body).encode() if body else b""))
        answer: Json = json.loads(self.receive() or "{}")
        if not answer or "error" in answer:
            raise Failure(f"{what}: {answer.get('error', 'no responder')}")
        return answer

    def create(self, settings: Json | None = None) -> None:
        config = {"name": STREAM, "subjects": ["orders.*"], "storage": "file"}
        self.request(f"STREAM.CREATE.{STREAM}", config | (settings or {}))

    def messages(self, stream: str) -> int:
        return int(self.request(f"STREAM.INFO.{stream}")["state"]["messages"])

    def expect(self, count: int, stream: str = STREAM) -> None:
        if (found := self.messages(stream)) != count:
            raise Failure(f"{stream} has {found} messages instead of {count}")

    def fill(self, count: int, size: int) -> None:
        """Publishes a multiple of BATCH messages, and waits for all acknowledgements."""
        waiting, rest = 0, b""

        def wait_until(most: int) -> None:
            nonlocal waiting, rest
            while waiting > most:
                received = self.lines.read1(1 << 20)
                answers, _, rest = (rest + received).rpartition(b"\n")
                if not received or b'"error"' in answers or b"HMSG" in answers:
                    raise Failure(f"a message was not stored: {answers[-300:]!r}")
                waiting -= answers.count(b'"seq"')

        for batch in itertools.islice(itertools.cycle(batches(size)), count // BATCH):
            wait_until(WINDOW - BATCH)
            self.socket.sendall(batch)
            waiting += BATCH
        wait_until(0)
