"""The JetStream clients of the power cuts, and the checks of what they were promised."""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from typing import TypeVar

from losses import SKIP, Ack, Acks, Cut

from scripts.shared.jetstream import Json, Refused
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


async def flood(wire: Wire) -> None:
    """Keeps the write-ahead logs of three replicas busy, so that a cut interrupts a write."""
    config = {"name": "FLOOD", "num_replicas": 3, "max_msgs": 2000}
    await until("FLOOD is created", lambda: wire.api("STREAM.CREATE.FLOOD", config))
    burst = b"PUB FLOOD 2000\r\n%s\r\n" % bytes(2000) * 500
    address = wire.transport.get_extra_info("peername")
    with contextlib.suppress(OSError):
        _, writer = await asyncio.open_connection(*address)
        with contextlib.closing(writer):
            writer.write(b'CONNECT {"verbose":false}\r\n')
            while True:
                writer.write(burst)
                await writer.drain()
                await asyncio.sleep(0)


class Stream:
    numbers = itertools.count(1)

    def __init__(self, ledger: Ledger, name: str, replicas: int, **settings: object) -> None:
        self.ledger, self.name, self.replicas = ledger, name, replicas
        self.config: Json = {"name": name, "num_replicas": replicas} | settings
        # The acknowledged messages by their sequences.
        self.promised: dict[int, str] = {}
        # The last sequence at each of the two latest checks.
        self.checked = (0, 0)
        # When each message since the last cut was acknowledged.
        self.promised_at: dict[int, float] = {}
        # The sequences that the stream has skipped after its losses, in rising order.
        self.gaps: list[range] = []
        # The last sequence that an answer of the API has shown under load.
        self.shown = 0
        # What the first leader has had at the end.
        self.final: Json = {}

    async def create(self, wire: Wire) -> None:
        await until(f"{self.name} is created", lambda: wire.api(f"STREAM.CREATE.{self.name}", self.config))

    async def state(self, wire: Wire) -> Json:
        return dict((await self.info(wire))["state"])

    async def info(self, wire: Wire) -> Json:
        async def ask() -> Json:
            info = await wire.api(f"STREAM.INFO.{self.name}")
            if self.replicas > 1 and not info["cluster"].get("leader"):
                raise NotYet("it has no leader")
            return info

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
        self.promised_at[sequence] = time.monotonic()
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

    async def watch(self, wire: Wire) -> None:
        """An answer of the API waits for the flush, so no cut may lose what it shows."""
        while True:
            with contextlib.suppress(Refused):
                self.shown = max(self.shown, (await wire.api(f"STREAM.INFO.{self.name}"))["state"]["last_seq"])
            await asyncio.sleep(random.uniform(0, 0.01))

    async def probe(self, wire: Wire) -> int:
        """Publishes the first message after a cut, and gives its sequence."""

        async def attempt() -> int:
            reply = await self.publish(wire, 16, self.config.get("subjects", [""])[0].replace(">", "probe"))
            if reply.error:
                raise NotYet(reply.status or reply.data.decode())
            return int(reply.json["seq"])

        return await until(f"{self.name} stores a message", attempt)

    def find_gap(self, cut: Cut, info: Json, probe: int) -> range:
        """The sequences that the stream has skipped after this cut. Checks how it reports them."""
        known = self.gaps[-1].stop if self.gaps else 1
        logged = {it for it in cut.take_reports(self.name) if it >= known}
        # The info has the first sequences of each loss, also of those from earlier cuts.
        shown = set((info["state"].get("lost") or {}).get("msgs") or [])
        listed = {it for it in shown if it >= known and it - 1 not in shown}
        if not listed and not logged:
            return range(0)
        if not listed or not listed <= logged:
            self.ledger.report(f"{self.name} has losses from {sorted(listed)} in its info, and from {sorted(logged)} in logs")
            return range(0)
        latest = max(logged)
        if not cut.is_total and (self.replicas > 1 or info["cluster"]["leader"] not in cut.victims):
            self.ledger.report(f"{self.name} reports a loss from {latest}, though only {cut.victims} lost power")
        if probe < latest + SKIP:
            self.ledger.report(f"{self.name} goes on at {probe}, but must skip {SKIP} sequences from {latest}")
        self.ledger.counts["reports of a loss"] += 1
        # After a further cut during the start, the stream may have skipped twice.
        return range(latest - SKIP if latest - SKIP in logged else latest, latest + SKIP)

    async def excuse(self, wire: Wire, cut: Cut, probe: int) -> range:
        """Withdraws the promises that the cut was allowed to break. `check` insists on all others."""
        gap = self.find_gap(cut, await self.info(wire), probe)
        if gap:
            self.gaps.append(gap)
            if gap.start <= self.shown:
                self.ledger.report(f"{self.name} skips from {gap.start}, but its info has shown {self.shown}")
            lost = [it for it in self.promised if it in gap]
            excused = {it for it in lost if it in self.promised_at and cut.may_lose(self.promised_at[it])}
            self.lose([it for it in lost if it not in excused], "has lost, from too long before the cut,")
            cut.lost_ages_s[self.name] = [cut.at - self.promised_at[it] for it in excused]
            self.ledger.counts["messages lost within the bound"] += len(excused)
            for sequence in lost:
                del self.promised[sequence]
            which = {"seq": gap.start, "next_by_subj": ">"}
            found, _ = await until(f"a read of {self.name}", lambda: wire.stored(self.name, which))
            if found in gap:
                self.ledger.report(f"{self.name} has message {found}, though it skips from {gap.start}")
        self.promised_at = {probe: self.promised_at[probe]}
        return gap

    def sequences_down_from(self, last: int) -> Iterator[int]:
        """Leaves out the skipped ones."""
        for gap in reversed(self.gaps):
            yield from range(last, gap.stop - 1, -1)
            last = min(last, gap.start - 1)
        yield from range(last, 0, -1)

    async def check_equal(self, wire: Wire) -> None:
        """At the end, each server that leads the stream has the same state."""
        state = await self.state(wire)
        state = {key: state[key] for key in ("messages", "bytes", "first_seq", "last_seq")}
        self.final = self.final or state
        if state != self.final:
            self.ledger.report(f"the replicas of {self.name} differ: {self.final} and {state}")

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
        kept = list(itertools.islice(self.sequences_down_from(last), self.config.get("max_msgs")))
        first = min(kept, default=1)
        if state["messages"] < len(kept):
            self.ledger.report(f"{self.name} should have the sequences {first} to {last}: {state}")
        first = first if is_whole else max(first, self.checked[0] + 1)
        await self.compare(wire, [it for it in self.promised if first <= it <= last])
        self.checked = self.checked[1], last


class Mirror(Stream):
    def __init__(self, origin: Stream, replicas: int) -> None:
        super().__init__(origin.ledger, f"MIRROR_{origin.name}", replicas, mirror={"name": origin.name})
        self.origin, self.promised, self.gaps = origin, origin.promised, origin.gaps

    async def check(self, wire: Wire, is_whole: bool) -> None:
        """It may lag, but has no gap and no other message than its origin. At the end it has all."""

        async def catch_up() -> Json:
            state, goal = await self.state(wire), (await self.origin.state(wire))["last_seq"]
            if is_whole and state["last_seq"] < goal:
                raise NotYet(f"it is at {state['last_seq']} of {goal}")
            # It may keep messages that its origin has delivered and then lost.
            count_min = sum(1 for _ in self.sequences_down_from(state["last_seq"]))
            if state["last_seq"] > goal or not count_min <= state["messages"] <= state["last_seq"]:
                self.ledger.report(f"{self.name} has a gap, or is ahead of its origin's {goal}: {state}")
            return state

        last = (await until(f"{self.name} follows its origin", catch_up))["last_seq"]
        first = 1 if is_whole else self.checked[0] + 1
        await self.compare(wire, [it for it in self.promised if first <= it <= last])
        self.checked = self.checked[1], last


class Bucket(Stream):
    def __init__(self, ledger: Ledger, replicas: int) -> None:
        settings = {"max_msgs_per_subject": 1, "discard": "new", "allow_rollup_hdrs": True, "deny_delete": True}
        super().__init__(ledger, "KV_cuts", replicas, subjects=["$KV.cuts.>"], **settings)
        self.keys: dict[int, str] = {}

    def promise(self, sequence: int, message: str, subject: str) -> None:
        super().promise(sequence, message, subject)
        self.keys[sequence] = subject

    async def trickle(self, wire: Wire) -> None:
        while True:
            await self.publish(wire, 64, f"$KV.cuts.{random.randrange(KEYS)}")
            await asyncio.sleep(random.uniform(0, 0.01))

    async def check(self, wire: Wire, is_whole: bool) -> None:
        """Each key has its last acknowledged value, or a later one."""

        async def is_lost(key: str, revision: int) -> bool:
            found, value = await until(f"a read of {key}", lambda: wire.stored(self.name, {"last_by_subj": key}))
            return found < revision or (found == revision and value != payload_of(self.promised[revision]))

        revisions = {self.keys[it]: it for it in sorted(self.promised)}
        lost = await asyncio.gather(*itertools.starmap(is_lost, revisions.items()))
        self.lose(list(itertools.compress(revisions.values(), lost)), "has lost or changed")


class Consumed(Stream):
    """A stream with a durable consumer, whose acks are confirmed."""

    def __init__(self, ledger: Ledger, name: str, replicas: int, **settings: object) -> None:
        super().__init__(ledger, name, replicas, **settings)
        self.acks = Acks(ledger, name)

    async def create(self, wire: Wire) -> None:
        await super().create(wire)
        config = {"durable_name": CONSUMER, "ack_policy": "explicit", "ack_wait": 10**9}
        request = {"stream_name": self.name, "config": config}
        await until("a consumer is created", lambda: wire.api(f"CONSUMER.CREATE.{self.name}.{CONSUMER}", request))

    async def take(self, wire: Wire, reply: Reply, asked_at: float) -> None:
        sequence, message = reply.stream_sequence, reply.data.partition(b" ")[0].decode(errors="replace")
        self.ledger.check_sequence(self.name, sequence, message, "a delivery")
        self.ledger.check_unsettled(self.name, sequence, asked_at)
        self.acks.note_delivery(sequence)
        sent_at = time.monotonic()
        if not (await wire.send(reply.reply_to, b"+ACK")).error:
            self.ledger.settle(self.name, [sequence])
            self.acks.recent.setdefault(sequence, Ack(sent_at, time.monotonic()))

    async def excuse(self, wire: Wire, cut: Cut, probe: int) -> range:
        gap = await super().excuse(wire, cut, probe)
        self.acks.excuse(cut, gap)
        return gap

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
            self.acks.check_tails()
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
        self.published = [*self.small, *self.waves]
        self.all = [*self.published, Mirror(self.consumed[0], replicas)]

    def jobs(self, wires: list[Wire]) -> list[Job]:
        return [
            *(stream.trickle(random.choice(wires)) for stream in self.small),
            *(stream.surge(random.choice(wires)) for stream in self.waves),
            *(stream.consume(random.choice(wires)) for stream in self.consumed),
        ]
