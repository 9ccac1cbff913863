"""Creates and counts a topic in Kafka's protocol. Its own tools need seconds to start."""

import socket
import struct

from scripts.shared.processes import PATIENCE_S, Failure

# The key and version of each request.
LIST_OFFSETS, CREATE_TOPICS = (2, 1), (19, 2)
TIMEOUT_MS = struct.pack(">i", 30_000)
ONE = struct.pack(">i", 1)
LATEST = -1
# The errors while a broker has yet to register, or to learn of a topic that it leads.
INVALID_REPLICA_ASSIGNMENT, UNKNOWN_TOPIC, NOT_LEADER = 39, 3, 6


def string(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


def ask(port: int, request: tuple[int, int], body: bytes, topic: str) -> bytes:
    """Returns what follows the topic's name in the answer."""
    message = struct.pack(">hhi", *request, 1) + string("field") + body
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection, connection.makefile("rb") as answers:
        connection.sendall(struct.pack(">i", len(message)) + message)
        answer = answers.read(int.from_bytes(answers.read(4), "big"))
    if not (rest := answer.partition(string(topic))[2]):
        raise Failure(f"Kafka's answer to request {request[0]} does not name the topic: {answer!r}")
    return rest


def succeeded(what: str, answer: bytes, *passing: int) -> bool:
    error = int.from_bytes(answer[:2], "big", signed=True)
    if error and error not in passing:
        raise Failure(f"Kafka cannot {what}: error {error} {answer[4:]!r}")
    return not error


def create(port: int, topic: str, replicas: int, settings: dict[str, str]) -> bool:
    """One partition, which the first broker leads. False if a broker is not there yet."""
    assignment = ONE + struct.pack(f">ii{replicas}i", 0, replicas, *range(1, replicas + 1))
    pairs = struct.pack(">i", len(settings)) + b"".join(string(key) + string(value) for key, value in settings.items())
    body = ONE + string(topic) + struct.pack(">ih", -1, -1) + assignment + pairs + TIMEOUT_MS + b"\0"
    return succeeded("create a topic", ask(port, CREATE_TOPICS, body, topic), INVALID_REPLICA_ASSIGNMENT)


def stored(port: int, topic: str) -> int | None:
    """The messages that all replicas in sync have. None until the broker leads the topic."""
    body = struct.pack(">i", -1) + ONE + string(topic) + ONE + struct.pack(">iq", 0, LATEST)
    partition = ask(port, LIST_OFFSETS, body, topic)[8:]
    if not succeeded("count a topic", partition, UNKNOWN_TOPIC, NOT_LEADER):
        return None
    return int.from_bytes(partition[10:18], "big")
