"""A NATS client that sends each request once, and shows what became of it.

It has no timeout, no reconnection and no retry that could hide a missing answer.
"""

import asyncio
import itertools
import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from scripts.shared.jetstream import Api, Json, Refused, accepted, code_of

NO_RESPONDERS = 503


@dataclass
class Reply:
    # Such as "409 Leadership Change". It is empty in an ordinary message.
    status: str
    data: bytes
    reply_to: str
    came_at: float

    @property
    def json(self) -> Json:
        return cast(Json, json.loads(self.data))

    @property
    def error(self) -> int:
        """The status, or the `err_code` of JetStream, or 0."""
        if self.status:
            return int(self.status[:3])
        return code_of(self.json) if self.data.startswith(b"{") else 0

    @property
    def stream_sequence(self) -> int:
        """Of a message that a consumer has delivered."""
        tokens = self.reply_to.split(".")
        return int(tokens[5 if len(tokens) == 9 else 7])


class Wire(asyncio.Protocol, Api):
    """Requests that are open when the connection ends stay open."""

    inboxes = itertools.count(time.time_ns())

    def __init__(self, login: Json | None = None) -> None:
        self.login = login or {}
        self.inbox = f"_INBOX.{next(self.inboxes)}"
        self.numbers = itertools.count(1)
        self.open: dict[bytes, asyncio.Future[Reply]] = {}
        self.listeners: dict[bytes, Callable[[Reply], None]] = {}
        self.unread = bytearray()
        self.greeted = asyncio.Event()

    @classmethod
    async def connect(cls, host: str, port: int, login: Json | None = None) -> "Wire":
        _, wire = await asyncio.get_running_loop().create_connection(lambda: cls(login), host, port)
        await wire.greeted.wait()
        return wire

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        options = json.dumps({"verbose": False, "headers": True, "no_responders": True, **self.login})
        self.write(f"CONNECT {options}\r\nSUB {self.inbox}.* 0\r\nPING\r\n".encode())

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def close(self) -> None:
        self.transport.abort()

    def data_received(self, data: bytes) -> None:
        unread, start, now = self.unread, 0, time.monotonic()
        unread += data
        while (end := unread.find(b"\r\n", start)) >= 0:
            words, end = bytes(unread[start:end]).split(), end + 2
            if words[0] in (b"MSG", b"HMSG"):
                size = int(words[-1])
                if len(unread) < end + size + 2:
                    break
                self.take(words, bytes(unread[end : end + size]), now)
                end += size + 2
            elif words[0] == b"PING":
                self.write(b"PONG\r\n")
            elif words[0] == b"PONG":
                self.greeted.set()
            start = end
        del unread[:start]

    def take(self, words: list[bytes], body: bytes, now: float) -> None:
        has_headers = words[0] == b"HMSG"
        head = int(words[-2]) if has_headers else 0
        status = body[:head].partition(b"\r\n")[0].removeprefix(b"NATS/1.0").strip()
        reply_to = words[3] if len(words) == 5 + has_headers else b""
        reply = Reply(status.decode(), body[head:], reply_to.decode(), now)
        if listener := self.listeners.get(words[2]):
            listener(reply)
        elif (answer := self.open.pop(words[1], None)) and not answer.done():
            answer.set_result(reply)

    def send(self, subject: str, payload: bytes = b"") -> asyncio.Future[Reply]:
        inbox = f"{self.inbox}.{next(self.numbers)}".encode()
        answer = self.open[inbox] = asyncio.get_running_loop().create_future()
        self.write(b"PUB %s %s %d\r\n%s\r\n" % (subject.encode(), inbox, len(payload), payload))
        return answer

    async def request(self, subject: str, payload: bytes) -> Json:
        reply = await self.send(subject, payload)
        if reply.status:
            raise Refused(subject, reply.error, reply.status)
        return accepted(subject, reply.data)

    async def pull(self, stream: str, consumer: str, request: Json) -> list[Reply]:
        """The messages of one pull, and the status if one ends it."""
        number = next(self.numbers)
        inbox = f"{self.inbox}.pull.{number}"
        replies: asyncio.Queue[Reply] = asyncio.Queue()
        self.listeners[b"%d" % number] = replies.put_nowait
        subject, body = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}", json.dumps(request)
        self.write(f"SUB {inbox} {number}\r\nPUB {subject} {inbox} {len(body)}\r\n{body}\r\n".encode())
        try:
            found = [await replies.get()]
            while len(found) < request["batch"] and not found[-1].status:
                found.append(await replies.get())
            return found
        finally:
            del self.listeners[b"%d" % number]
            self.write(b"UNSUB %d\r\n" % number)
