"""Trunkline and Mosquitto as processes on loopback."""

from pathlib import Path

from scripts.shared.processes import Broker, free_port


def trunkline(binary: Path, folder: Path, shards: int, more: str = "") -> Broker:
    # With a short `ack_wait`, a slow machine would see messages again on an open connection.
    settings = f"""
        listen: "127.0.0.1:-1"
        jetstream {{ store_dir: store }}
        mqtt {{ host: 127.0.0.1, port: -1, ack_wait: "1h" }}
        {more}
    """
    ready = r"MQTT clients on mqtt://127\.0\.0\.1:(\d+).*Server is ready"
    return Broker([str(binary.resolve()), "--shards", str(shards), "--placement", "spread"], folder, settings, ready)


def mosquitto(folder: Path) -> Broker:
    settings = [
        f"listener {free_port()} 127.0.0.1",
        "allow_anonymous true",
        # Otherwise a client of 3.1.1 gets the QoS of just any of its matching subscriptions.
        "allow_duplicate_messages true",
        "max_inflight_messages 1024",
        "max_queued_messages 10000",
        "set_tcp_nodelay true",
    ]
    return Broker(["mosquitto"], folder, "\n".join(settings) + "\n", r"socket on port (\d+).* running")
