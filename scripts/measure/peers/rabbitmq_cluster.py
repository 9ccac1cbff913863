"""Starts nodes of RabbitMQ that share nothing with a system's own: no file, port or port mapper."""

import contextlib
import itertools
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import install
from programs import Program, free_ports, output_of, scratch, started

from scripts.shared.processes import Failure, wait_until

# Debian's commands in the PATH would change to the user and the files of the system's node.
PROGRAMS = Path("/usr/lib/rabbitmq/bin")
LOOPBACK = "-kernel inet_dist_use_interface {127,0,0,1}"


def install_server() -> None:
    install.program(str(PROGRAMS / "rabbitmq-server"), "rabbitmq-server")


def node_name(node: int) -> str:
    return f"field{node}@localhost"


def settings(amqp_port: int, stream_port: int) -> str:
    return f"""
listeners.tcp.1 = 127.0.0.1:{amqp_port}
stream.listeners.tcp.1 = 127.0.0.1:{stream_port}
stream.advertised_host = 127.0.0.1
stream.advertised_port = {stream_port}
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = {node_name(1)}
log.console = true
log.file = false
"""


def shared_environment(folder: Path, mapper_port: int, tool_port: int) -> dict[str, str]:
    # The replicas of a stream find each other by the machine's name.
    names = f'["localhost", "{socket.gethostname()}", "{socket.gethostname().split(".")[0]}"]'
    (folder / "inetrc").write_text(f"{{host, {{127,0,0,1}}, {names}}}.\n{{lookup, [file]}}.\n")
    (folder / "plugins").write_text("[rabbitmq_stream].\n")
    return {
        "HOME": str(folder),
        "ERL_INETRC": str(folder / "inetrc"),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(mapper_port),
        "RABBITMQ_CONF_ENV_FILE": str(folder / "absent"),
        "RABBITMQ_ADVANCED_CONFIG_FILE": str(folder / "absent.config"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
        "RABBITMQ_MNESIA_BASE": str(folder / "data"),
        "RABBITMQ_LOG_BASE": str(folder / "logs"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": LOOPBACK,
        "RABBITMQ_CTL_ERL_ARGS": LOOPBACK,
        "RABBITMQ_CTL_DIST_PORT_MIN": str(tool_port),
        "RABBITMQ_CTL_DIST_PORT_MAX": str(tool_port),
        # The nodes and the load tool share the cores.
        "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
    }


@dataclass
class Cluster:
    folder: Path
    environment: dict[str, str]
    nodes: list[Program]
    amqp_port: int
    stream_port: int
    numbers: Iterator[int]

    def new_name(self) -> str:
        return f"field-{next(self.numbers)}"

    def count(self, queue: str, *, then_delete: bool) -> int:
        """The messages in a queue or stream. The figures of `list_queues` are seconds old."""
        expression = f"""
            Name = rabbit_misc:r(<<"/">>, queue, <<"{queue}">>),
            {{ok, Queue}} = rabbit_amqqueue:lookup(Name),
            Count = case amqqueue:get_type(Queue) of
                rabbit_stream_queue -> maps:get(committed_offset, osiris_counters:overview({{osiris_writer, Name}}));
                rabbit_quorum_queue -> element(2, rabbit_fifo_client:stat(amqqueue:get_pid(Queue), 30000));
                rabbit_classic_queue -> element(2, rabbit_amqqueue:stat(Queue))
            end,
            Replicas = length(maps:get(nodes, amqqueue:get_type_state(Queue), [node()])),
            {'{ok, _} = rabbit_amqqueue:delete(Queue, false, false, <<"field">>),' if then_delete else ""}
            {{Count, Replicas}}."""
        command = [str(PROGRAMS / "rabbitmqctl"), "--node", node_name(1), "eval", expression]
        answer = output_of("rabbitmqctl", command, self.folder, self.environment)
        count, replicas = map(int, answer.splitlines()[-1].strip("{}").split(","))
        if replicas != len(self.nodes):
            raise Failure(f"RabbitMQ's queue has {replicas} replicas instead of {len(self.nodes)}")
        return count


def wait_for_start(node: Program) -> None:
    def has_started() -> bool:
        node.check_alive()
        return "Server startup complete" in node.output()

    wait_until(has_started, f"{node.name} starts", pause_s=0.1)


@contextlib.contextmanager
def cluster(size: int) -> Iterator[Cluster]:
    mapper_port, tool_port, *ports = free_ports(2 + 3 * size)
    with scratch() as folder, contextlib.ExitStack() as stack:
        environment = shared_environment(folder, mapper_port, tool_port)
        # Erlang would start a port mapper that outlives the nodes.
        stack.enter_context(started("epmd", ["epmd"], folder, environment)).wait_for_port(mapper_port)
        nodes = []
        for node in range(1, size + 1):
            amqp_port, stream_port, peer_port = ports[3 * node - 3 : 3 * node]
            (folder / f"{node}.conf").write_text(settings(amqp_port, stream_port))
            own = environment | {
                "RABBITMQ_NODENAME": node_name(node),
                "RABBITMQ_DIST_PORT": str(peer_port),
                "RABBITMQ_CONFIG_FILE": str(folder / f"{node}.conf"),
            }
            program = started(f"RabbitMQ's node {node}", [PROGRAMS / "rabbitmq-server"], folder, own)
            nodes.append(stack.enter_context(program))
            # The others join the first node.
            wait_for_start(nodes[0])
        for server in nodes:
            wait_for_start(server)
        yield Cluster(folder, environment, nodes, ports[0], ports[1], itertools.count(1))
