"""Loads Kafka with kafka-producer-perf-test and kafka-consumer-perf-test."""

import contextlib
import re
from collections.abc import Iterator

import install
from cost import Cost
from jobs import MEASURED_S, PAYLOAD_BYTES, WINDOW, Figures, Job, Run
from kafka_cluster import JARS, LOGGING, Cluster, cluster
from programs import started
from progress import Progress, check_counts, sum_of

ENDLESS = 10**10
WARM_UP_S = 30
# Before each replay, the producer stores messages for so long.
BACKLOG_S = 8
FETCH_BYTES = 4 << 20
# No time-out may end while a tool is paused.
PAUSE_MS = 900_000
# A producer has five batches in flight, and a record takes nine bytes besides its payload.
BATCH_BYTES = WINDOW // 5 * (PAYLOAD_BYTES + 9)


def tool(kafka: Cluster, name: str, topic: str) -> list[str]:
    command = [*install.java_tool("kafka", JARS), LOGGING, f"org.apache.kafka.tools.{name}"]
    return [*command, "--bootstrap-server", f"127.0.0.1:{kafka.port}", "--topic", topic, "--num-records", str(ENDLESS)]


@contextlib.contextmanager
def producer(kafka: Cluster, topic: str) -> Iterator[Progress]:
    # With --record-size, the tool would spend its time on random payloads.
    (kafka.folder / "payload").write_text("x" * PAYLOAD_BYTES)
    command = tool(kafka, "ProducerPerformance", topic)
    command += ["--payload-file", "payload", "--throughput", "-1", "--reporting-interval", "1000"]
    command += ["--command-property", "acks=all", f"batch.size={BATCH_BYTES}", "linger.ms=10", "send.buffer.bytes=-1"]
    command += [f"request.timeout.ms={PAUSE_MS}", f"delivery.timeout.ms={2 * PAUSE_MS}", f"max.block.ms={PAUSE_MS}"]
    with started("kafka-producer-perf-test", command, kafka.folder) as program:
        yield Progress(program, Cost(kafka.nodes), sum_of(r"(\d+) records sent"))


def consumed(output: str) -> int:
    """The fifth column is the count so far."""
    return max(map(int, re.findall(r"^\d{4}-(?:[^,]+, ){4}(\d+),", output, re.MULTILINE)), default=0)


@contextlib.contextmanager
def consumer(kafka: Cluster, topic: str) -> Iterator[Progress]:
    command = tool(kafka, "ConsumerPerformance", topic)
    command += ["--show-detailed-stats", "--reporting-interval", "100", "--timeout", str(PAUSE_MS)]
    command += ["--fetch-size", str(FETCH_BYTES)]
    patience = [f"{name}.ms={PAUSE_MS}" for name in ("request.timeout", "session.timeout", "max.poll.interval")]
    for setting in ["fetch.min.bytes=100000", f"max.poll.records={WINDOW}", *patience]:
        command += ["--command-property", setting]
    with started("kafka-consumer-perf-test", command, kafka.folder) as program:
        yield Progress(program, Cost(kafka.nodes), consumed)


def publish(kafka: Cluster, topic: str, sent: Progress, warm_up_s: int) -> Figures:
    with sent.resumed():
        figures = sent.steady(warm_up_s)
    check_counts("stored", kafka.stored(topic), "acknowledged", sent.messages())
    return figures


def pubsub(kafka: Cluster, topic: str, sent: Progress, received: Progress, warm_up_s: int) -> Figures:
    with received.resumed(), sent.resumed():
        figures = received.steady(warm_up_s)
    check_counts("delivered", received.messages(), "stored", kafka.stored(topic))
    return figures


def replay(kafka: Cluster, topic: str, sent: Progress, received: Progress) -> Figures:
    """The consumer reads what was stored while it was paused. Its last line comes before the end."""
    with sent.resumed():
        sent.steady(BACKLOG_S - MEASURED_S)
    stored = kafka.stored(topic)
    check_counts("stored", stored, "acknowledged", sent.messages())
    nearly_all = stored - (stored - received.messages()) // 3
    with received.resumed():
        first = received.next_sample()
        received.follow(lambda: received.messages() >= nearly_all)
    return received.between(first, received.samples[-1])


@contextlib.contextmanager
def ready_for(job: Job) -> Iterator[Run]:
    """The tools need long to warm up. So they stay for all runs, and are paused in between."""
    with cluster(job.replicas) as kafka:
        topic = kafka.create_topic(job.flushes)
        with producer(kafka, topic) as sent:
            if job.work == "publish":
                publish(kafka, topic, sent, WARM_UP_S)
                yield lambda: publish(kafka, topic, sent, 1)
                return
            with consumer(kafka, topic) as received:
                pubsub(kafka, topic, sent, received, WARM_UP_S)
                if job.work == "pubsub":
                    yield lambda: pubsub(kafka, topic, sent, received, 1)
                else:
                    yield lambda: replay(kafka, topic, sent, received)
