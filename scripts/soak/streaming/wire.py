"""The wire of NATS Streaming: protobuf in the messages of a NATS connection."""

import contextlib
import random
import socket
import time
from collections.abc import Callable

Fields = dict[int, int | bytes]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(fields: dict[int, int | str | bytes]) -> bytes:
    parts = []
    for tag, value in fields.items():
        if isinstance(value, int):
            parts += [varint(tag << 3), varint(value)]
        else:
            data = value.encode() if isinstance(value, str) else value
            parts += [varint(tag << 3 | 2), varint(len(data)), data]
    return b"".join(parts)


def decode(data: bytes) -> Fields:
    at = 0

    def number() -> int:
        nonlocal at
        at += 1
        byte = data[at - 1]
        return byte if byte < 128 else byte & 127 | number() << 7

    fields: Fields = {}
    while at < len(data):
        key, value = number(), number()
        if key & 7 == 2:
            fields[key >> 3] = data[at : at + value]
            at += value
        else:
            fields[key >> 3] = value
    return fields


def text(fields: Fields, tag: int) -> str:
    value = fields.get(tag, b"")
    return value.decode() if isinstance(value, bytes) else str(value)


class Connection:
    """Listens below one prefix. Like a library, it connects again to any server that runs."""

    def __init__(self, prefix: str, ports: Callable[[], list[int]]) -> None:
        self.prefix, self.ports = prefix, ports
        self.socket: socket.socket | None = None
        self.unread = b""

    def publish(self, subjects: str, body: bytes) -> None:
        """`subjects` may have a reply subject. Without a connection, the message is lost."""
        self.send(f"PUB {subjects} {len(body)}\r\n".encode() + body + b"\r\n")

    def send(self, data: bytes) -> None:
        if self.socket:
            # The next read notices the end.
            with contextlib.suppress(OSError):
                self.socket.settimeout(10)
                self.socket.sendall(data)

    def receive(self) -> tuple[str, str, bytes] | None:
        """The subject, reply subject and payload of a message, or nothing after a short wait."""
        try:
            if not self.socket:
                self.connect()
            while self.socket:
                line, is_whole, rest = self.unread.partition(b"\r\n")
                words = line.decode().split() if is_whole else []
                if words and words[0] != "MSG":
                    self.unread = rest
                    if words == ["PING"]:
                        self.send(b"PONG\r\n")
                elif words and len(rest) >= (size := int(words[-1])) + 2:
                    self.unread = rest[size + 2 :]
                    return words[1], words[3] if len(words) == 5 else "", rest[:size]
                else:
                    self.socket.settimeout(0.02)
                    if not (more := self.socket.recv(16384)):
                        raise ConnectionError
                    self.unread += more
        except TimeoutError:
            pass
        except OSError:
            if self.socket:
                self.socket.close()
            self.socket, self.unread = None, b""
        return None

    def connect(self) -> None:
        time.sleep(0.02)
        if ports := self.ports():
            self.socket = socket.create_connection(("127.0.0.1", random.choice(ports)), 10)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.send(f'CONNECT {{"verbose":false}}\r\nSUB {self.prefix}.* 1\r\n'.encode())
