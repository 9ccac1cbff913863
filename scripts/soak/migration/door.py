"""A port that leads to one of several servers, as a load balancer does."""

import asyncio
import contextlib
import random


class Door:
    def __init__(self, targets: list[int], bytes_a_second: int = 0, delay_s: float = 0) -> None:
        self.targets, self.bytes_a_second, self.delay_s = targets, bytes_a_second, delay_s
        self.writers: set[asyncio.StreamWriter] = set()
        self.url = ""
        self.bytes = 0

    async def open(self) -> "Door":
        self.server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        self.url = f"nats://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        return self

    def switch(self, targets: list[int]) -> None:
        """Leads to other servers, and ends the present connections."""
        self.targets = targets
        for writer in list(self.writers):
            writer.transport.abort()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.add(writer)
        with contextlib.suppress(asyncio.CancelledError):
            for port in random.sample(self.targets, len(self.targets)):
                with contextlib.suppress(OSError):
                    answers, requests = await asyncio.open_connection("127.0.0.1", port)
                    await asyncio.gather(self.carry(reader, requests), self.carry(answers, writer))
                    break
        self.writers.discard(writer)
        writer.close()

    async def carry(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            while data := await source.read(16 << 10):
                self.bytes += len(data)
                if self.bytes_a_second:
                    await asyncio.sleep(len(data) / self.bytes_a_second)
                    loop.call_later(self.delay_s, sink.write, data)
                else:
                    sink.write(data)
                await sink.drain()
        loop.call_later(2 * self.delay_s, sink.close)
