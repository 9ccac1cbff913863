"""Trunkline and Mosquitto as processes on loopback."""

import re
import signal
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


def set_session_stores(broker: Broker, count: int) -> None:
    """Changes the configuration of a Trunkline, and reloads it if it runs."""
    path = broker.folder / "conf"
    path.write_text(re.sub(r"mqtt \{( session_stores: \d+,)?", f"mqtt {{ session_stores: {count},", path.read_text()))
    if broker.process:
        broker.process.send_signal(signal.SIGHUP)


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
