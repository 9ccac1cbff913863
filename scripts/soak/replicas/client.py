"""A nats.py connection that stays with one server, so that each side of a partition has a client."""

import asyncio
import base64
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

import nats  # type: ignore[import-not-found, unused-ignore]
from cluster import Json, NotYet, Server

TIMEOUT_SECONDS = 2
NO_MESSAGE = 10037


class Refusal(NotYet):
    """An answer with an error of JetStream."""

    def __init__(self, subject: str, error: Json) -> None:
        super().__init__(f"{subject}: {error}")
        self.code = error.get("err_code")


async def ignore(_: Exception) -> None:
    """Broken connections are expected, and nats.py would print each one."""


class Client:
    def __init__(self, server: Server) -> None:
        self.server = server
        self.connection: Any = None
        self.connecting = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def connected(self, subject: str) -> AsyncIterator[Any]:
        """Gives the connection, and turns its errors into `NotYet`: the outcome is then unknown."""
        try:
            async with self.connecting:
                if not (self.connection and self.connection.is_connected):
                    await self.close()
                    async with asyncio.timeout(TIMEOUT_SECONDS):
                        self.connection = await nats.connect(
                            self.server.address,
                            allow_reconnect=False,
                            max_reconnect_attempts=1,
                            reconnect_time_wait=0.1,
                            error_cb=ignore,
                        )
            yield self.connection
        except (OSError, nats.errors.Error) as error:
            raise NotYet(f"{subject} on {self.server.name}: {error!r}") from error

    async def close(self) -> None:
        connection, self.connection = self.connection, None
        if connection:
            with contextlib.suppress(OSError, nats.errors.Error):
                await asyncio.wait_for(connection.close(), TIMEOUT_SECONDS)

    async def request(self, subject: str, payload: bytes, headers: dict[str, str] | None = None) -> Json:
        async with self.connected(subject) as connection:
            reply = await connection.request(subject, payload, TIMEOUT_SECONDS, headers=headers)
        answer: Json = json.loads(reply.data)
        if "error" in answer:
            raise Refusal(subject, answer["error"])
        return answer

    async def api(self, subject: str, body: Json | None = None) -> Json:
        return await self.request(f"$JS.API.{subject}", json.dumps(body).encode() if body else b"")

    async def stored(self, stream: str, which: Json) -> tuple[int, bytes]:
        """The sequence and payload of a message, from the leader. Without a message, 0 and nothing."""
        try:
            message = (await self.api(f"STREAM.MSG.GET.{stream}", which))["message"]
        except Refusal as refusal:
            if refusal.code == NO_MESSAGE:
                return 0, b""
            raise
        return message["seq"], base64.b64decode(message.get("data", ""))

    async def pull(self, stream: str, consumer: str, batch: int) -> list[Any]:
        """Each pull has its own inbox, so its messages were sent after the call began."""
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"
        messages: list[Any] = []
        async with self.connected(subject) as connection:
            inbox = connection.new_inbox()
            subscription = await connection.subscribe(inbox)
            await connection.publish(subject, json.dumps({"batch": batch, "no_wait": True}).encode(), inbox)
            with contextlib.suppress(TimeoutError):
                # A status has no reply subject, and ends the pull.
                while (
                    len(messages) < batch and (message := await subscription.next_msg(TIMEOUT_SECONDS)).reply
                ):
                    messages.append(message)
            await subscription.unsubscribe()
        return messages

    async def confirm(self, message: Any) -> None:
        """Acks a message, and waits for the server's confirmation."""
        async with self.connected(message.reply) as connection:
            reply = await connection.request(message.reply, b"+ACK", TIMEOUT_SECONDS)
        if reply.data or reply.headers:
            raise NotYet(f"an ack was answered with {reply.headers} {reply.data}")
