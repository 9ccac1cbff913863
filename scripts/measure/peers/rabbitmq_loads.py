"""Loads RabbitMQ's queues with PerfTest, and its streams with Stream PerfTest.

Both print a line of rates each second, so the sum of the rates is a count.
"""

import contextlib
import time
from collections.abc import Iterator

import install
from cost import Cost
from jobs import MEASURED_S, PAYLOAD_BYTES, WINDOW, Figures, Job, Run
from programs import started
from progress import Progress, check_counts, sum_of
from rabbitmq_cluster import Cluster, cluster

WARM_UP_S = 4
# Before the replays, a publisher stores messages for so long.
FILL_S = 20
SILENCE_S = 2
QUEUE_JARS = ["com.rabbitmq:perf-test:2.22.1"]
# This client contains Stream PerfTest, and the others are its optional dependencies.
STREAM_JARS = [
    "com.rabbitmq:stream-client:0.12.0",
    "com.rabbitmq:amqp-client:5.18.0",
    "ch.qos.logback:logback-classic:1.2.12",
    "com.google.guava:guava:32.1.2-jre",
    "info.picocli:picocli:4.7.4",
    "io.dropwizard.metrics:metrics-core:4.2.19",
    "io.micrometer:micrometer-registry-prometheus:1.11.2",
    "io.netty:netty-transport-native-epoll:4.1.96.Final",
]
STREAM_LOGGING = """<configuration>
<appender name="out" class="ch.qos.logback.core.ConsoleAppender">
<encoder><pattern>%level %msg%n</pattern></encoder>
</appender>
<root level="warn"><appender-ref ref="out"/></root>
</configuration>"""
# Stream PerfTest counts confirmed entries instead of messages. At most a window of the published
# messages is not confirmed yet.
CONFIRMED = sum_of(r"(?:confirmed:|published) (\d+) msg/s")
PUBLISHED = sum_of(r"(?:sent:|published) (\d+) msg/s")
DELIVERED = sum_of(r"(?:received:|consumed) (\d+) msg/s")


def perf_test() -> list[str]:
    return [*install.java_tool("perf-test", QUEUE_JARS), "com.rabbitmq.perf.PerfTest"]


def stream_perf_test() -> list[str]:
    java = install.java_tool("stream-perf-test", STREAM_JARS)
    return [*java, "com.rabbitmq.stream.perf.StreamPerfTest"]


def queue_command(rabbit: Cluster, job: Job, queue: str) -> list[str]:
    command = [*perf_test(), "--uri", f"amqp://127.0.0.1:{rabbit.amqp_port}", "--queue", queue]
    command += ["--size", str(PAYLOAD_BYTES), "--auto-delete", "false"]
    if job.work == "pubsub":
        return [*command, "--autoack"]
    return [*command, "--quorum-queue", "--consumers", "0", "--confirm", str(WINDOW)]


def stream_command(rabbit: Cluster, stream: str, producers: int, consumers: int) -> list[str]:
    (rabbit.folder / "logback.xml").write_text(STREAM_LOGGING)
    command = [*stream_perf_test(), "--uris", f"rabbitmq-stream://127.0.0.1:{rabbit.stream_port}", "--streams", stream]
    command += ["--producers", str(producers), "--consumers", str(consumers), "--offset", "first"]
    command += ["--size", str(PAYLOAD_BYTES), "--confirms", str(WINDOW), "--leader-locator", "client-local"]
    return [*command, "--sub-entry-size", "100", "--batch-size", "8", "--initial-credits", "10", "--codec", "simple"]


def load(rabbit: Cluster, job: Job, streams: bool) -> Figures:
    name, has_subscriber = rabbit.new_name(), job.work == "pubsub"
    command = stream_command(rabbit, name, 1, int(has_subscriber)) if streams else queue_command(rabbit, job, name)
    with started("Stream PerfTest" if streams else "PerfTest", command, rabbit.folder) as tool:
        progress = Progress(tool, Cost(rabbit.nodes), DELIVERED if has_subscriber else CONFIRMED)
        figures = progress.steady(WARM_UP_S)
        published = PUBLISHED(tool.output())
    stored = rabbit.count(name, then_delete=True)
    if has_subscriber:
        check_counts("delivered", progress.messages(), "published", published)
    else:
        check_counts("stored", stored, "confirmed", progress.messages())
    return figures


def replay(rabbit: Cluster, stream: str, stored: int) -> Figures:
    with started("Stream PerfTest", stream_command(rabbit, stream, 0, 1), rabbit.folder) as tool:
        progress = Progress(tool, Cost(rabbit.nodes), DELIVERED)
        progress.next_sample()
        # The tool does not end when it has read all messages. It only stops printing.
        progress.follow(lambda: time.monotonic() > progress.samples[-1].at_s + SILENCE_S)
        check_counts("replayed", progress.messages(), "stored", stored)
        return progress.second_half()


@contextlib.contextmanager
def ready_for(job: Job, streams: bool) -> Iterator[Run]:
    with cluster(job.replicas) as rabbit:
        if job.work == "replay":
            stream = rabbit.new_name()
            with started("Stream PerfTest", stream_command(rabbit, stream, 1, 0), rabbit.folder) as tool:
                Progress(tool, Cost(rabbit.nodes), CONFIRMED).steady(FILL_S - MEASURED_S)
            stored = rabbit.count(stream, then_delete=False)
            yield lambda: replay(rabbit, stream, stored)
        else:
            yield lambda: load(rabbit, job, streams)
