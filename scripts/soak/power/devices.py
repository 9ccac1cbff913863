"""The MQTT devices of the power cuts: publishers at QoS 1, and a subscriber with a persistent session."""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import AsyncIterator

from losses import Cut
from streams import until

from scripts.shared.ledger import Ledger
from scripts.shared.processes import NotYet
from scripts.soak.mqtt import packets
from scripts.soak.mqtt.packets import V3, Message, Packet

LOG, READER = "MQTT", "the MQTT subscriber"
PUBLISHERS, TOPICS = 4, 10


class Session:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.send = reader, writer.write
        self.is_present = False

    async def receive(self) -> Packet:
        first, size = (await self.reader.readexactly(1))[0], 0
        for shift in itertools.count(0, 7):
            byte = (await self.reader.readexactly(1))[0]
            size |= (byte & 127) << shift
            if byte < 128:
                break
        return packets.parse(V3, first, await self.reader.readexactly(size))


@contextlib.asynccontextmanager
async def connected(port: int, name: str, is_clean: bool) -> AsyncIterator[Session]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        session = Session(reader, writer)
        session.send(packets.connect(V3, name, is_clean))
        is_present, code = (await session.receive()).codes
        if code:
            raise ConnectionRefusedError(f"CONNACK has the code {code}")
        session.is_present = bool(is_present)
        yield session


class Devices:
    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.numbers = itertools.count(1)
        # The number of the last acknowledged message of each retained topic.
        self.retained: dict[str, int] = {}
        # The messages since the last cut: the time of the ack, the number, the topic, and what that retained before.
        self.recent: list[tuple[float, int, str, int]] = []
        # The messages that a cut was allowed to lose.
        self.doubtful: set[str] = set()

    async def create(self, port: int) -> None:
        async def subscribe() -> None:
            async with connected(port, "subscriber", is_clean=False) as session:
                session.send(packets.subscribe(V3, 1, (("cuts/#", 1),)))
                if (answer := await session.receive()).codes != (1,):
                    raise NotYet(str(answer))

        await until("a device subscribes", subscribe)

    async def publish(self, port: int, publisher: int, count: int | None = None) -> None:
        with contextlib.suppress(OSError, EOFError):
            async with connected(port, f"publisher-{next(self.numbers)}", is_clean=True) as session:
                for number in itertools.islice(self.numbers, count):
                    topic = f"cuts/{publisher}/{number % TOPICS}"
                    message = Message(topic, b"%d" % number, 1, retain=number % 3 == 0)
                    session.send(packets.publish(V3, message, number % 60_000 + 1))
                    if (await session.receive()).kind != packets.PUBACK:
                        return
                    self.ledger.acknowledge(LOG, str(number))
                    self.ledger.counts["MQTT messages"] += 1
                    self.recent.append((time.monotonic(), number, topic, self.retained.get(topic, 0)))
                    if message.retain:
                        self.retained[message.topic] = number
                    await asyncio.sleep(random.uniform(0, 0.01))

    async def excuse(self, port: int, cut: Cut) -> None:
        """Withdraws the promises that the cut was allowed to break. A device sees no sequences, so time decides."""
        for acknowledged_at, number, topic, retained_before in reversed(self.recent):
            if cut.is_total and cut.may_lose(acknowledged_at):
                self.ledger.acknowledged[LOG].remove(str(number))
                self.doubtful.add(str(number))
                self.retained[topic] = retained_before
        self.retained = {topic: number for topic, number in self.retained.items() if number}
        self.recent = []

        async def probe() -> None:
            await self.publish(port, 0, count=1)
            if not self.recent:
                raise NotYet("it has no PUBACK")

        # The subscriber must get this message, and so first gets those that have survived.
        await until("a device publishes", probe)

    async def listen(self, port: int, until_complete: bool) -> None:
        async with connected(port, "subscriber", is_clean=False) as session:
            if not session.is_present:
                self.ledger.report("the MQTT session is lost")
                return
            while not until_complete or self.ledger.missing(READER, LOG):
                packet = await session.receive()
                if packet.message:
                    self.ledger.deliver(READER, packet.message.payload.decode(errors="replace"))
                    session.send(packets.acknowledge(packets.PUBACK, packet.id))

    async def subscribe(self, port: int) -> None:
        """In half of the rounds the subscriber is away, so that its messages wait on the disk."""
        if random.random() < 0.5:
            with contextlib.suppress(OSError, EOFError):
                await self.listen(port, until_complete=False)

    async def check_retained(self, port: int) -> None:
        """Each topic retains its last acknowledged message, or a later one."""
        async with connected(port, f"reader-{next(self.numbers)}", is_clean=True) as session:
            session.send(packets.subscribe(V3, 1, (("cuts/#", 0),)))
            waiting = dict(self.retained)
            while waiting:
                message = (await session.receive()).message
                if message and int(message.payload) < (number := waiting.pop(message.topic, 0)):
                    self.ledger.report(f"{message.topic} retains {message.payload!r}, but {number} was acknowledged")

    async def check(self, port: int) -> None:
        await until("each acknowledged MQTT message comes", lambda: self.listen(port, until_complete=True))
        if self.doubtful:
            self.ledger.counts["MQTT messages lost within the bound"] = len(self.doubtful - self.ledger.delivered[READER])
        await until("each topic has a retained message", lambda: self.check_retained(port))
