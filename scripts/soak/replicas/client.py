"""A nats.py connection that stays with one server, so that each side of a partition has a client."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

import nats  # type: ignore[import-not-found, unused-ignore]
from cluster import Json, Server

from scripts.shared.jetstream import Api, accepted
from scripts.shared.processes import NotYet

TIMEOUT_SECONDS = 2


async def ignore(_: Exception) -> None:
    """Broken connections are expected, and nats.py would print each one."""


class Client(Api):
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
        return accepted(subject, reply.data)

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
