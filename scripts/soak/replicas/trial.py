"""The means of the scenarios whose clients never repeat a request, and which measure a figure."""

import asyncio
import contextlib
import functools
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass

from bucket import KEYS
from cluster import PATIENCE_SECONDS, Failure, Json, Server
from workload import Workload

from scripts.shared.processes import NotYet
from scripts.shared.wire import NO_RESPONDERS, Reply, Wire

NO_ROOM = 10023
# A request counts as unanswered when no answer at all has come for this long after the fault.
SILENCE_SECONDS = 10
READ_BACK = 300
CONSUMER = "worker"


def payload_of(number: int, size: int) -> bytes:
    return (b"%d " % number).ljust(size, b".")


@dataclass
class Request:
    subject: str
    sent_at: float
    answer: asyncio.Future[Reply]
    # The number and size of a published message.
    message: tuple[int, int] | None = None

    @property
    def error(self) -> int | None:
        """0 after a success, and `None` without an answer."""
        return self.answer.result().error if self.answer.done() else None


class Tally:
    """Requests, and what has become of each."""

    numbers = itertools.count(1)

    def __init__(self) -> None:
        self.requests: list[Request] = []

    def ask(self, wire: Wire, subject: str, payload: bytes = b"") -> Request:
        self.requests.append(Request(subject, time.monotonic(), wire.send(subject, payload)))
        return self.requests[-1]

    def publish(self, wire: Wire, stream: str, size: int = 128) -> Request:
        number = next(self.numbers)
        request = self.ask(wire, stream, payload_of(number, size))
        request.message = number, size
        return request

    async def pour(self, wire: Wire, stream: str, size: int, window: int, goes_on: Callable[[], bool]) -> None:
        """Keeps a window of messages in flight. A missing answer takes its place in the window for ever."""

        async def one_by_one() -> None:
            while goes_on():
                answer = self.publish(wire, stream, size).answer
                await asyncio.wait([answer], timeout=3 * SILENCE_SECONDS)
                if not answer.done():
                    return
                if answer.result().error:
                    await asyncio.sleep(0.01)

        await asyncio.gather(*(one_by_one() for _ in range(window)))

    async def settle(self) -> None:
        """Waits for as long as answers come."""
        waiting = {request.answer for request in self.requests if not request.answer.done()}
        while waiting:
            done, waiting = await asyncio.wait(waiting, timeout=SILENCE_SECONDS)
            if not done:
                return

    def outcomes(self) -> Counter[int | None]:
        return Counter(request.error for request in self.requests)

    def acknowledged(self) -> list[Request]:
        return [request for request in self.requests if request.message and request.error == 0]

    def longest_gap(self) -> float:
        """The longest time without an acknowledgement, from the first request to the last."""
        first, last = self.requests[0].sent_at, self.requests[-1].sent_at
        times = sorted([first, last, *(it.answer.result().came_at for it in self.acknowledged())])
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def __str__(self) -> str:
        outcomes = self.outcomes()
        parts = [f"{outcomes.pop(0, 0)} of {len(self.requests)} succeed"]
        parts += [f"{count} get {error or 'no answer'}" for error, count in outcomes.items()]
        waits = [it.answer.result().came_at - it.sent_at for it in self.requests if it.answer.done()]
        return ", ".join([*parts, f"slowest answer {max(waits, default=0):.2f} s"])


class Trial:
    def __init__(self, load: Workload) -> None:
        self.load, self.cluster, self.servers = load, load.cluster, load.cluster.servers

    def figure(self, text: str) -> None:
        self.cluster.note(text)
        self.load.figures.append(text)

    def expect(self, holds: object, promise: str) -> None:
        if not holds:
            self.load.ledger.report(f"not so: {promise}")

    def expect_successes(self, tally: Tally, when: str = "") -> None:
        self.expect(set(tally.outcomes()) == {0}, f"each request succeeds ({when})" if when else "each request succeeds")

    async def connect(self, server: Server) -> Wire:
        try:
            wire = await asyncio.wait_for(Wire.connect(server.address, 4222), PATIENCE_SECONDS)
        except OSError as error:
            raise Failure(f"{server.name} takes no client: {error!r}") from error
        self.load.wires.append(wire)
        return wire

    async def connect_all(self, servers: Iterable[Server]) -> list[Wire]:
        return [await self.connect(server) for server in servers]

    async def set_up(self, subject: str, body: Json | None = None) -> Json:
        """A request before or after the measurement, which may be repeated."""
        answer: Json = await self.cluster.until(subject, lambda: self.load.clients[0].api(subject, body))
        return answer

    async def create(self, *streams: str, **settings: object) -> None:
        for first in range(0, len(streams), 32):
            await asyncio.gather(
                *(
                    self.set_up(f"STREAM.CREATE.{name}", {"name": name, "num_replicas": 3} | settings)
                    for name in streams[first : first + 32]
                )
            )
        await self.cluster.await_health()

    async def create_consumer(self, stream: str) -> None:
        config = {"durable_name": CONSUMER, "ack_policy": "explicit"}
        await self.set_up(f"CONSUMER.CREATE.{stream}.{CONSUMER}", {"stream_name": stream, "config": config})

    async def terms(self) -> Counter[str]:
        """The highest term of each Raft group. Each election raises it, also one that nobody wins."""
        terms: Counter[str] = Counter()
        for server, path in itertools.product(self.servers, ["/raftz", "/raftz?acc=%24G"]):
            _, page = await self.cluster.until(path, functools.partial(server.page, path))
            for groups in page.values():
                terms |= Counter({name: group["term"] for name, group in groups.items()})
        if not terms:
            raise Failure("/raftz shows no group")
        return terms

    async def elections_since(self, terms: Counter[str]) -> int:
        return (await self.terms() - terms).total()

    @contextlib.asynccontextmanager
    async def calm(self, title: str = "") -> AsyncIterator[Tally]:
        """The block's fault must cost no error and no election."""
        terms, tally = await self.terms(), Tally()
        yield tally
        await tally.settle()
        elections = await self.elections_since(terms)
        self.figure(f"{title}{': ' if title else ''}{tally}, {elections} elections")
        self.expect_successes(tally, title)
        self.expect(not elections, f"there is no election ({title})" if title else "there is no election")
        await self.check_stored(tally)

    @contextlib.asynccontextmanager
    async def repeating(self, pause_seconds: float, step: Callable[[], object]) -> AsyncIterator[None]:
        """Takes a step again and again during the block, without waiting for answers."""

        async def repeat() -> None:
            while True:
                step()
                await asyncio.sleep(pause_seconds)

        task = asyncio.create_task(repeat())
        try:
            yield
        finally:
            if not task.cancel():
                task.result()

    async def check_stored(self, tally: Tally) -> None:
        """Acknowledged messages are in their stream, and those that were refused for certain are not."""
        for stream in {request.subject for request in tally.requests if request.message}:
            acknowledged = {
                request.answer.result().json["seq"]: request.message
                for request in tally.acknowledged()
                if request.subject == stream and request.message
            }
            errors = Counter(request.error for request in tally.requests if request.subject == stream)
            self.expect(len(acknowledged) == errors[0], f"each acknowledgement of {stream} has its own sequence")
            self.load.storable[stream] += errors.total() - errors[NO_ROOM] - errors[NO_RESPONDERS]
            last = (await self.set_up(f"STREAM.INFO.{stream}"))["state"]["last_seq"]
            self.expect(last >= max(acknowledged, default=0), f"{stream} has all that it has acknowledged")
            self.expect(last <= self.load.storable[stream], f"{stream} has nothing twice, and nothing refused")
            for sequence in random.sample(list(acknowledged), min(READ_BACK, len(acknowledged))):
                read = functools.partial(self.load.clients[0].stored, stream, {"seq": sequence})
                _, payload = await self.cluster.until("a read", read)
                self.expect(payload == payload_of(*acknowledged[sequence]), f"{stream} has message {sequence}")

    @contextlib.asynccontextmanager
    async def with_history(self) -> AsyncIterator[None]:
        """Clients use the bucket during the block. Porcupine then checks their history."""
        bucket, clients = self.load.bucket, self.load.clients
        await self.cluster.until("the bucket is created", lambda: bucket.create(clients[0]))
        is_over = False

        async def use(number: int) -> None:
            seen: dict[str, int] = {}
            while not is_over:
                with contextlib.suppress(NotYet):
                    await bucket.use(clients[number], seen)
                await asyncio.sleep(random.uniform(0, 0.12))

        tasks = [asyncio.create_task(use(number)) for number in range(len(clients))]
        try:
            yield
            is_over = True
            await asyncio.gather(*tasks)
        finally:
            is_over = True
            for task in tasks:
                task.cancel()
        for key in KEYS:
            await self.cluster.until(f"a read of {key}", functools.partial(bucket.read, clients[0], key))
        bucket.check_history(self.cluster.folder)
        self.figure(f"Porcupine has checked {len(bucket.history)} key-value operations")
