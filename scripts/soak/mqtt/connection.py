"""A client's connection to a broker on loopback."""

import socket

from packets import Packet, Reader, parse

from scripts.shared.processes import PATIENCE_S, Failure


class Connection:
    def __init__(self, port: int, version: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.version = version
        self.unread = b""

    def send(self, data: bytes) -> None:
        self.socket.settimeout(PATIENCE_S)
        self.socket.sendall(data)

    def receive(self, seconds: float = PATIENCE_S) -> Packet:
        """Raises `TimeoutError` after a silence, and `ConnectionError` at the end."""
        self.socket.settimeout(seconds)
        while True:
            reader = Reader(self.unread)
            try:
                first, body = reader.number(1), reader.take(reader.varint())
                break
            except EOFError:
                more = self.socket.recv(16384)
            if not more:
                raise ConnectionError("the broker has closed the connection")
            self.unread += more
        self.unread = reader.rest
        try:
            return parse(self.version, first, body)
        except (EOFError, UnicodeError) as error:
            raise Failure(f"a malformed packet: {first:02x} {body.hex()}") from error

    def close(self) -> None:
        self.socket.close()
