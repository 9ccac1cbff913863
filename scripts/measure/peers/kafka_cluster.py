"""Starts Kafka in KRaft mode. Each node is a broker, and the first one is also the controller."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import install
import kafka_admin
from programs import Program, free_ports, scratch, started

from scripts.shared.processes import wait_until

VERSION = "4.4.0"
JARS = [
    f"org.apache.kafka:kafka_2.13:{VERSION}",
    f"org.apache.kafka:kafka-tools:{VERSION}",
    "org.slf4j:slf4j-simple:1.7.36",
]
LOGGING = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
# Those of kafka-server-start.sh. With the last one, the compiler's threads stay to be subtracted.
JVM_OPTIONS = [
    "-Xms1G",
    "-Xmx1G",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15",
    "-XX:-UseDynamicNumberOfCompilerThreads",
]
CLUSTER_ID = "dHJ1bmtsaW5lLWZpZWxkMA"


def settings(node: int, port: int, controller_port: int) -> str:
    controller = f",CONTROLLER://127.0.0.1:{controller_port}" if node == 1 else ""
    return f"""
node.id={node}
process.roles={"broker,controller" if controller else "broker"}
listeners=PLAINTEXT://127.0.0.1:{port}{controller}
advertised.listeners=PLAINTEXT://127.0.0.1:{port}
controller.listener.names=CONTROLLER
controller.quorum.voters=1@127.0.0.1:{controller_port}
log.dirs=data-{node}
auto.create.topics.enable=false
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
group.initial.rebalance.delay.ms=0
socket.send.buffer.bytes=-1
socket.receive.buffer.bytes=-1
replica.socket.receive.buffer.bytes=-1
"""


class Cluster:
    def __init__(self, folder: Path, nodes: list[Program], port: int) -> None:
        self.folder, self.nodes, self.port = folder, nodes, port

    def create_topic(self, flushes: bool) -> str:
        name, replicas = "field", len(self.nodes)
        promise = {"min.insync.replicas": str(replicas // 2 + 1)} | ({"flush.messages": "1"} if flushes else {})
        wait_until(lambda: kafka_admin.create(self.port, name, replicas, promise), "Kafka's brokers register", 0.1)
        wait_until(lambda: kafka_admin.stored(self.port, name) == 0, "Kafka's topic has a leader", 0.1)
        return name

    def stored(self, topic: str) -> int:
        return kafka_admin.stored(self.port, topic) or 0


@contextlib.contextmanager
def cluster(size: int) -> Iterator[Cluster]:
    java = [*install.java("kafka", JARS), LOGGING]
    controller_port, *ports = free_ports(size + 1)
    with scratch() as folder, contextlib.ExitStack() as stack:
        formats = []
        for node, port in enumerate(ports, 1):
            (folder / f"{node}.properties").write_text(settings(node, port, controller_port))
            command = [*java, "-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format"]
            command += ["--cluster-id", CLUSTER_ID, "--config", f"{node}.properties"]
            formats.append(stack.enter_context(started("kafka-storage", command, folder)))
        nodes = []
        for node, tool in enumerate(formats, 1):
            tool.finish()
            command = [*java, *JVM_OPTIONS, "kafka.Kafka", f"{node}.properties"]
            nodes.append(stack.enter_context(started(f"Kafka's node {node}", command, folder)))
        for server, port in zip(nodes, ports, strict=True):
            server.wait_for_port(port)
        yield Cluster(folder, nodes, ports[0])
