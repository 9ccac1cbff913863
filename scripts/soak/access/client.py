"""A blocking NATS client that sends any header block, and keeps all that it gets."""

import json
import secrets
import select
import socket
import time
from dataclasses import dataclass
from typing import Any

from scripts.shared.processes import PATIENCE_S, Failure

Json = dict[str, Any]


@dataclass
class Message:
    subject: str
    reply: str
    headers: bytes
    payload: bytes


class Client:
    def __init__(self, port: int, user: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.unread, self.pongs, self.count = b"", 0, 0
        self.got: list[Message] = []
        self.errors: list[bytes] = []
        self.inbox = f"_INBOX.{secrets.token_hex(8)}"
        options = {"verbose": False, "headers": True, "no_responders": True, "user": user, "pass": "p"}
        self.socket.sendall(f"CONNECT {json.dumps(options)}\r\n".encode())
        self.subscribe(f"{self.inbox}.*")
        self.flush()

    def subscribe(self, subject: str) -> None:
        self.count += 1
        self.socket.sendall(f"SUB {subject} {self.count}\r\n".encode())

    def new_reply(self) -> str:
        self.count += 1
        return f"{self.inbox}.{self.count}"

    def send(self, subject: str, body: Json | bytes = b"", reply: str = "", headers: str = "") -> None:
        whole = headers.encode() + (body if isinstance(body, bytes) else json.dumps(body).encode())
        words = ["HPUB", subject, reply, len(headers)] if headers else ["PUB", subject, reply]
        line = " ".join(str(word) for word in [*words, len(whole)] if word != "")
        self.socket.sendall(line.encode() + b"\r\n" + whole + b"\r\n")

    def flush(self) -> None:
        before, deadline = self.pongs, time.monotonic() + PATIENCE_S
        self.socket.sendall(b"PING\r\n")
        while self.pongs == before:
            if not self.read(deadline):
                raise Failure("no PONG")

    def request(self, subject: str, body: Json | bytes = b"", within_s: float = 3) -> Message | None:
        reply, seen, deadline = self.new_reply(), len(self.got), time.monotonic() + within_s
        self.send(subject, body, reply)
        while self.read(deadline):
            if found := [it for it in self.got[seen:] if it.subject == reply]:
                return found[0]
        return None

    def ask(self, subject: str, body: Json | bytes = b"") -> Json:
        """Repeats a request until JetStream is ready to answer it."""
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            if (message := self.request(subject, body)) and message.payload:
                answer: Json = json.loads(message.payload)
                if answer.get("error", {}).get("err_code") not in (10005, 10008):
                    return answer
            time.sleep(0.05)
        raise Failure(f"no answer to {subject}")

    def read(self, deadline: float) -> bool:
        if not select.select([self.socket], [], [], max(0, deadline - time.monotonic()))[0]:
            return False
        if not (data := self.socket.recv(1 << 18)):
            raise Failure(f"the server has closed a connection: {self.errors[-1:]}")
        self.unread += data
        while (end := self.unread.find(b"\r\n")) >= 0:
            words, start = self.unread[:end].decode().split(), end + 2
            if words[0] in ("MSG", "HMSG"):
                end = start + int(words.pop())
                if len(self.unread) < end + 2:
                    break
                middle = start + (int(words.pop()) if words[0] == "HMSG" else 0)
                self.got.append(Message(words[1], "".join(words[3:]), self.unread[start:middle], self.unread[middle:end]))
            elif words[0] == "PING":
                self.socket.sendall(b"PONG\r\n")
            elif words[0] == "PONG":
                self.pongs += 1
            elif words[0] == "-ERR":
                self.errors.append(self.unread[:end])
            self.unread = self.unread[end + 2 :]
        return True
