"""Says which broker shares which job, and how it is installed and loaded."""

import contextlib
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

import install
import kafka_cluster
import kafka_loads
import rabbitmq_cluster
import rabbitmq_loads
import redis_replay
from bench import Bench
from jobs import JOBS, WINDOW, Job, Run


@dataclass(frozen=True)
class Broker:
    title: str
    jobs: list[str]
    # Each of them installs a part if it is missing.
    needs: list[Callable[[], object]]
    ready_for: Callable[[Job, Bench], AbstractContextManager[Run]]


def trunkline(job: Job, bench: Bench) -> AbstractContextManager[Run]:
    server = "trunkline-sync-2m" if job.work == "publish" and not job.flushes else "trunkline"
    return contextlib.nullcontext(lambda: bench.run(job, server))


def nats_server(job: Job, bench: Bench) -> AbstractContextManager[Run]:
    server = "nats-server-always" if job.flushes else "nats-server"
    # A single server flushes each message by itself. On a slow disk, a full window would time out.
    window = 100 if job.flushes and job.replicas == 1 else WINDOW
    return contextlib.nullcontext(lambda: bench.run(job, server, window=window))


def redis(job: Job, bench: Bench) -> AbstractContextManager[Run]:
    if job.work == "replay":
        return redis_replay.replay()
    if job.work == "pubsub":
        return contextlib.nullcontext(lambda: bench.run(job, "redis"))
    flags = "" if job.flushes else "--appendfsync everysec"
    return contextlib.nullcontext(lambda: bench.run(job, "redis-always", flags))


BROKERS = {
    "trunkline": Broker("Trunkline", list(JOBS), [], trunkline),
    "nats-server": Broker("nats-server", list(JOBS), [install.nats_server], nats_server),
    "redis": Broker(
        "Redis",
        ["pubsub", "flushed", "unflushed", "replay"],
        [lambda: install.program("redis-server", "redis-server")],
        redis,
    ),
    "mosquitto": Broker(
        "Mosquitto",
        ["pubsub"],
        [lambda: install.program("mosquitto", "mosquitto")],
        lambda job, bench: contextlib.nullcontext(lambda: bench.run(job, "mosquitto-tuned")),
    ),
    "rabbitmq": Broker(
        "RabbitMQ queues",
        ["pubsub", "flushed", "flushed-3"],
        [rabbitmq_cluster.install_server, rabbitmq_loads.perf_test],
        lambda job, _: rabbitmq_loads.ready_for(job, streams=False),
    ),
    "rabbitmq-streams": Broker(
        "RabbitMQ streams",
        ["pubsub", "unflushed", "replay", "unflushed-3"],
        [rabbitmq_cluster.install_server, rabbitmq_loads.stream_perf_test],
        lambda job, _: rabbitmq_loads.ready_for(job, streams=True),
    ),
    "kafka": Broker(
        "Kafka",
        [name for name in JOBS if name != "requests"],
        [lambda: install.java("kafka", kafka_cluster.JARS)],
        lambda job, _: kafka_loads.ready_for(job),
    ),
}
