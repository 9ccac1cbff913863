"""The jobs that brokers share, and the figures of one run."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

PAYLOAD_BYTES = 128
# Messages that a publisher sends without waiting for their acknowledgements, as in nats.go.
WINDOW = 4000
MEASURED_S = 2


@dataclass(frozen=True)
class Job:
    title: str
    work: Literal["pubsub", "requests", "publish", "replay"]
    flushes: bool = False
    replicas: int = 1


JOBS = {
    "pubsub": Job("publish and subscribe", "pubsub"),
    "requests": Job("requests of 64 clients", "requests"),
    "flushed": Job("store, flushed", "publish", flushes=True),
    "unflushed": Job("store, not flushed", "publish"),
    "replay": Job("replay", "replay"),
    "flushed-3": Job("three replicas, flushed", "publish", flushes=True, replicas=3),
    "unflushed-3": Job("three replicas, not flushed", "publish", replicas=3),
}


@dataclass(frozen=True)
class Figures:
    """A message counts once, although it may enter the broker, be copied, and leave it."""

    messages: int
    messages_per_s: float
    cpu_ns_per_message: float
    memory_bytes: int


# Loads a broker once. It raises `Failure` if the counts of messages do not agree.
Run = Callable[[], Figures]
