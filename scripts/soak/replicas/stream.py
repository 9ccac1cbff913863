"""A replicated stream with one consumer, whose clients enter what they are told in a ledger."""

import asyncio
import contextlib
import itertools
import time
from typing import Any

from client import Client
from cluster import Cluster

from scripts.shared.ledger import Ledger
from scripts.shared.processes import NotYet

CONSUMER = "worker"
SECOND = 10**9
BATCH = 32


class Stream:
    """A message is known by its id, which is also the first word of its payload.

    Acknowledgements and deliveries count by sequence, as a work queue may store an id twice.
    """

    def __init__(self, name: str, storage: str, retention: str, ledger: Ledger) -> None:
        self.name, self.storage, self.retention, self.ledger = name, storage, retention, ledger
        self.reader = f"the consumer of {name}"
        self.numbers = itertools.count(1)
        # By id: the payload's size, and when it was first sent.
        self.sizes: dict[str, int] = {}
        self.sent_at: dict[str, float] = {}
        # For each client, when the newest message that it got acknowledged was first sent.
        self.served_at: dict[str, float] = {}
        self.acknowledged_at, self.gap_seconds_max = time.monotonic(), 0.0
        self.sending = asyncio.Event()

    async def create(self, client: Client) -> None:
        stream = {
            "name": self.name,
            "subjects": [self.name],
            "num_replicas": 3,
            "duplicate_window": 86400 * SECOND,
        }
        await client.api(
            f"STREAM.CREATE.{self.name}", stream | {"storage": self.storage, "retention": self.retention}
        )
        consumer = {"durable_name": CONSUMER, "ack_policy": "explicit", "ack_wait": 2 * SECOND}
        await client.api(
            f"CONSUMER.CREATE.{self.name}.{CONSUMER}", {"stream_name": self.name, "config": consumer}
        )

    def report(self, finding: str) -> None:
        self.ledger.report(f"{self.name}: {finding}")

    def payload(self, message_id: str) -> bytes:
        word = f"{message_id} ".encode()
        return word * (self.sizes[message_id] // len(word) + 1)

    def note(self, sequence: int, payload: bytes, source: str) -> None:
        message_id = payload.partition(b" ")[0].decode(errors="replace")
        if message_id not in self.sizes or payload != self.payload(message_id):
            self.report(f"{source} has a damaged message {sequence}: {payload[:40]!r}")
        else:
            self.ledger.check_sequence(self.name, sequence, message_id, source)

    async def publish(self, client: Client, size: int) -> None:
        """Repeats a new message until it is acknowledged."""
        message_id = f"m{next(self.numbers)}"
        self.sizes[message_id], self.sent_at[message_id] = size, time.monotonic()
        payload, server = self.payload(message_id), client.server.name
        while True:
            self.sending.set()
            try:
                answer = await client.request(self.name, payload, {"Nats-Msg-Id": message_id})
                break
            except NotYet:
                await asyncio.sleep(0.2)
        self.note(answer["seq"], payload, f"an acknowledgement through {server}")
        self.ledger.acknowledge(self.name, str(answer["seq"]))
        self.served_at[server] = max(self.served_at.get(server, 0), self.sent_at[message_id])
        self.gap_seconds_max = max(self.gap_seconds_max, time.monotonic() - self.acknowledged_at)
        self.acknowledged_at = time.monotonic()

    async def consume(self, client: Client) -> int:
        """Pulls once, and returns the number of messages."""
        began = time.monotonic()
        messages = await client.pull(self.name, CONSUMER, BATCH)

        async def take(message: Any) -> None:
            sequence = message.metadata.sequence.stream
            self.note(sequence, message.data, f"a delivery through {client.server.name}")
            self.ledger.deliver(self.reader, str(sequence))
            self.ledger.check_unsettled(self.reader, sequence, began)
            with contextlib.suppress(NotYet):
                await client.confirm(message)
                self.ledger.settle(self.reader, [sequence])

        await asyncio.gather(*map(take, messages))
        return len(messages)

    async def drain(self, cluster: Cluster, client: Client) -> None:
        """Consumes all that is left. A forgotten ack shows here at the latest."""

        async def attempt() -> None:
            while await self.consume(client) == BATCH:
                pass
            info = await client.api(f"CONSUMER.INFO.{self.name}.{CONSUMER}")
            if info["num_pending"] or info["num_ack_pending"]:
                raise NotYet(f"{info['num_pending']} messages and {info['num_ack_pending']} acks are pending")

        await cluster.until(f"the consumer of {self.name} has nothing left", attempt)
        self.ledger.check_delivered(self.reader, self.name)

    async def check_leader(self, cluster: Cluster, client: Client) -> None:
        """Reads the whole drained stream from its leader, which is the server of `client`."""
        leader, ids = client.server.name, self.ledger.sequences[self.name]
        state = (await cluster.until("stream info", lambda: client.api(f"STREAM.INFO.{self.name}")))["state"]
        # A work queue may take a repeated message again once the first one is removed.
        kept = len(self.sizes) if self.retention == "limits" else 0
        if state["messages"] != kept or state["last_seq"] != max(ids):
            self.report(
                f"{leader} should have {kept} messages, and {max(ids)} as the last sequence: {state}"
            )

        async def read(sequence: int) -> None:
            found, payload = await cluster.until(
                "a read", lambda: client.stored(self.name, {"seq": sequence})
            )
            if found:
                self.note(sequence, payload, leader)
            else:
                self.report(f"{leader} has lost message {sequence}")

        sequences = sorted(ids) if kept else []
        for first in range(0, len(sequences), BATCH):
            await asyncio.gather(*map(read, sequences[first : first + BATCH]))
