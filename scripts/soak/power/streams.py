"""The JetStream clients of the power cuts, and the checks of what they were promised."""

import asyncio
import itertools
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import TypeVar

from scripts.shared.jetstream import Json
from scripts.shared.ledger import Ledger
from scripts.shared.processes import PATIENCE_S, Failure, NotYet
from scripts.shared.wire import Reply, Wire

T = TypeVar("T")
Job = Coroutine[None, None, None]

SMALL_STREAMS = 24
KEYS = 20
CONSUMER = "worker"
READS_IN_FLIGHT = 128
# A server that has just started may leave a request unanswered.
ATTEMPT_S = 5


async def until(what: str, attempt: Callable[[], Awaitable[T]]) -> T:
    end = time.monotonic() + PATIENCE_S
    while True:
        try:
            return await asyncio.wait_for(attempt(), ATTEMPT_S)
        except (NotYet, OSError, EOFError) as reason:
            if time.monotonic() > end:
                raise Failure(f"not within {PATIENCE_S:.0f} s: {what}: {reason!r}") from reason
        await asyncio.sleep(0.05)


def payload_of(message: str) -> bytes:
    """A message is known by its number and size, which its payload repeats."""
    word = f"{message} ".encode()
    return word * (int(message.partition("/")[2]) // len(word) + 1)


class Stream:
    numbers = itertools.count(1)

    def __init__(self, ledger: Ledger, name: str, replicas: int, **settings: object) -> None:
        self.ledger, self.name, self.replicas = ledger, name, replicas
        self.config: Json = {"name": name, "num_replicas": replicas} | settings
        # The acknowledged messages by their sequences.
        self.promised: dict[int, str] = {}
        # The last sequence at each of the two latest checks.
        self.checked = (0, 0)

    async def create(self, wire: Wire) -> None:
        await until(f"{self.name} is created", lambda: wire.api(f"STREAM.CREATE.{self.name}", self.config))

    async def state(self, wire: Wire) -> Json:
        async def ask() -> Json:
            info = await wire.api(f"STREAM.INFO.{self.name}")
            if self.replicas > 1 and not info["cluster"].get("leader"):
                raise NotYet("it has no leader")
            return dict(info["state"])

        return await until(f"the state of {self.name}", ask)

    def publish(self, wire: Wire, size: int, subject: str = "") -> asyncio.Future[Reply]:
        message = f"{next(self.numbers)}/{size}"

        def note(answer: asyncio.Future[Reply]) -> None:
            if not answer.cancelled() and not answer.result().error:
                self.promise(answer.result().json["seq"], message, subject)

        answer = wire.send(subject or self.name, payload_of(message))
        answer.add_done_callback(note)
        return answer

    def promise(self, sequence: int, message: str, _subject: str) -> None:
        if self.promised.setdefault(sequence, message) != message:
            self.ledger.report(f"{self.name} has acknowledged sequence {sequence} for a second message")
        self.ledger.counts["acknowledged messages"] += 1

    async def trickle(self, wire: Wire) -> None:
        """Small commit batches of many streams go through the write-ahead log."""
        while True:
            sizes = random.choices([16, 128, 128, 1500], k=random.randint(1, 2))
            await asyncio.wait([self.publish(wire, size) for size in sizes])
            await asyncio.sleep(random.uniform(0, 0.03))

    async def surge(self, wire: Wire) -> None:
        """Large batches go straight to the segments, behind small ones that may not be there yet."""
        while True:
            for _ in range(random.randrange(8)):
                await self.publish(wire, 128)
            await asyncio.wait([self.publish(wire, 16 << 10) for _ in range(random.randint(8, 96))])
            await asyncio.sleep(random.uniform(0, 0.2))

    def lose(self, sequences: list[int], how: str) -> None:
        if sequences:
            self.ledger.counts["lost messages"] += len(sequences)
            self.ledger.report(f"{self.name} {how} {len(sequences)} acknowledged messages, from {min(sequences)}")

    async def compare(self, wire: Wire, sequences: Iterable[int]) -> None:
        async def read(group: tuple[int, ...]) -> list[int]:
            found = await asyncio.gather(*(wire.stored(self.name, {"seq": it}) for it in group))
            return [it for it, (_, data) in zip(group, found, strict=True) if data != payload_of(self.promised[it])]

        wrong, rest = [], iter(sequences)
        while group := tuple(itertools.islice(rest, READS_IN_FLIGHT)):
            wrong += await until(f"reads of {self.name}", lambda: read(group))
            self.ledger.counts["messages read back"] += len(group)
        self.lose(wrong, "has lost or changed")

    async def check(self, wire: Wire, is_whole: bool) -> None:
        """Reads each message after two cuts, as a start may have restored it without a flush."""
        state = await self.state(wire)
        last = state["last_seq"]
        self.lose([it for it in self.promised if it > last], "ends before")
        first = max(1, last - self.config.get("max_msgs", last) + 1)
        if state["messages"] < last - first + 1:
            self.ledger.report(f"{self.name} should have the sequences {first} to {last}: {state}")
        first = first if is_whole else max(first, self.checked[0] + 1)
        await self.compare(wire, [it for it in range(first, last + 1) if it in self.promised])
        self.checked = self.checked[1], last


class Mirror(Stream):
    def __init__(self, origin: Stream, replicas: int) -> None:
        super().__init__(origin.ledger, f"MIRROR_{origin.name}", replicas, mirror={"name": origin.name})
        self.origin, self.promised = origin, origin.promised

    async def check(self, wire: Wire, is_whole: bool) -> None:
        """It may lag, but has no gap and no other message than its origin. At the end it has all."""

        async def catch_up() -> Json:
            state, goal = await self.state(wire), (await self.origin.state(wire))["last_seq"]
            if is_whole and state["last_seq"] < goal:
                raise NotYet(f"it is at {state['last_seq']} of {goal}")
            if state["last_seq"] > goal or state["messages"] != state["last_seq"]:
                self.ledger.report(f"{self.name} has a gap, or is ahead of its origin's {goal}: {state}")
            return state

        last = (await until(f"{self.name} follows its origin", catch_up))["last_seq"]
        first = 1 if is_whole else self.checked[0] + 1
        await self.compare(wire, [it for it in range(first, last + 1) if it in self.promised])
        self.checked = self.checked[1], last


class Bucket(Stream):
    def __init__(self, ledger: Ledger, replicas: int) -> None:
        settings = {"max_msgs_per_subject": 1, "discard": "new", "allow_rollup_hdrs": True, "deny_delete": True}
        super().__init__(ledger, "KV_cuts", replicas, subjects=["$KV.cuts.>"], **settings)
        self.revisions: dict[str, int] = {}

    def promise(self, sequence: int, message: str, subject: str) -> None:
        super().promise(sequence, message, subject)
        self.revisions[subject] = max(sequence, self.revisions.get(subject, 0))

    async def trickle(self, wire: Wire) -> None:
        while True:
            await self.publish(wire, 64, f"$KV.cuts.{random.randrange(KEYS)}")
            await asyncio.sleep(random.uniform(0, 0.01))

    async def check(self, wire: Wire, is_whole: bool) -> None:
        """Each key has its last acknowledged value, or a later one."""

        async def is_lost(key: str, revision: int) -> bool:
            found, value = await until(f"a read of {key}", lambda: wire.stored(self.name, {"last_by_subj": key}))
            return found < revision or (found == revision and value != payload_of(self.promised[revision]))

        lost = await asyncio.gather(*itertools.starmap(is_lost, self.revisions.items()))
        self.lose(list(itertools.compress(self.revisions.values(), lost)), "has lost or changed")


class Consumed(Stream):
    """A stream with a durable consumer, whose acks are confirmed."""

    async def create(self, wire: Wire) -> None:
        await super().create(wire)
        config = {"durable_name": CONSUMER, "ack_policy": "explicit", "ack_wait": 10**9}
        request = {"stream_name": self.name, "config": config}
        await until("a consumer is created", lambda: wire.api(f"CONSUMER.CREATE.{self.name}.{CONSUMER}", request))

    async def take(self, wire: Wire, reply: Reply, asked_at: float) -> None:
        sequence, message = reply.stream_sequence, reply.data.partition(b" ")[0].decode(errors="replace")
        self.ledger.check_sequence(self.name, sequence, message, "a delivery")
        self.ledger.check_unsettled(self.name, sequence, asked_at)
        if not (await wire.send(reply.reply_to, b"+ACK")).error:
            self.ledger.settle(self.name, [sequence])

    async def pull(self, wire: Wire) -> int:
        asked_at = time.monotonic()
        replies = await wire.pull(self.name, CONSUMER, {"batch": 32, "no_wait": True})
        return len(await asyncio.gather(*(self.take(wire, it, asked_at) for it in replies if not it.status)))

    async def consume(self, wire: Wire) -> None:
        while True:
            await self.pull(wire)
            await asyncio.sleep(random.uniform(0, 0.03))

    async def check(self, wire: Wire, is_whole: bool) -> None:
        """A forgotten ack shows as a delivery, at the latest when the consumer is drained at the end."""

        async def drain() -> None:
            while await self.pull(wire):
                pass
            info = await wire.api(f"CONSUMER.INFO.{self.name}.{CONSUMER}")
            if info["num_pending"] or info["num_ack_pending"]:
                raise NotYet(f"{info['num_pending']} messages and {info['num_ack_pending']} acks are pending")

        if self.config.get("retention") == "workqueue":
            last = (await self.state(wire))["last_seq"]
            self.lose([it for it in self.promised if it > last], "ends before")
        else:
            await super().check(wire, is_whole)
        if is_whole:
            await until(f"the consumer of {self.name} has nothing left", drain)
            delivered = self.ledger.sequences[self.name]
            self.lose([it for it, sent in self.promised.items() if delivered.get(it) != sent], "has not delivered")


class Streams:
    """In a cluster, a third of the small streams and one with waves have no replicas."""

    def __init__(self, ledger: Ledger, replicas: int) -> None:
        self.small = [
            Stream(ledger, f"SMALL{number}", replicas if number % 3 else 1, max_msgs=300)
            for number in range(SMALL_STREAMS)
        ]
        self.waves = [Stream(ledger, f"WAVES{n}", count, max_msgs=1000) for n, count in enumerate([1, replicas])]
        self.consumed = [Consumed(ledger, "LOG", replicas), Consumed(ledger, "QUEUE", replicas, retention="workqueue")]
        self.small += [*self.consumed, Bucket(ledger, replicas)]
        self.all = [*self.small, *self.waves, Mirror(self.consumed[0], replicas)]

    def jobs(self, wires: list[Wire]) -> list[Job]:
        return [
            *(stream.trickle(random.choice(wires)) for stream in self.small),
            *(stream.surge(random.choice(wires)) for stream in self.waves),
            *(stream.consume(random.choice(wires)) for stream in self.consumed),
        ]
