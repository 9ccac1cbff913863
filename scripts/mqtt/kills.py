"""Ends servers with SIGKILL while devices of MQTT 3.1.1 and 5 publish and subscribe at QoS 1 and 2.

One server starts again at once. Of three servers, one stays down until all devices go on with the
other two. Some starts are killed too. The ledger checks that
  - each persistent subscriber, also one that is often away, gets each acknowledged message,
  - it first gets each publisher's messages in their order,
  - a shared subscription gets each acknowledged message,
  - no subscriber, also none with a clean session, gets a message of QoS 2 twice,
  - no session is lost, and
  - after each kill, each topic retains its last acknowledged message or a later one.
The files stay if a check fails. SIGKILL does not lose what the kernel has yet to write.
"""

import argparse
import contextlib
import http.client
import json
import random
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import brokers
import packets
from brokers import Broker, wait_until
from connection import Connection
from devices import Device, Publisher, Subscriber
from ledger import Ledger
from packets import V3, V5, Failure, Message

KEEPER = "$MQTT_keeper"
RETAIN_AS_PUBLISHED = 8


def servers_in(folder: Path, binary: Path, count: int, shards: int) -> list[Broker]:
    ports: set[int] = set()
    while len(ports) < count:
        ports.add(brokers.free_port())
    routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in ports)
    servers = []
    for number, port in enumerate(ports, 1):
        settings = f'server_name: n{number}\nhttp: "127.0.0.1:-1"\n'
        if count > 1:
            settings += f'cluster {{ name: kills, listen: "127.0.0.1:{port}", routes: [{routes}] }}'
        servers.append(brokers.trunkline(binary, folder / f"n{number}", shards, settings))
    return servers


def page(server: Broker, path: str) -> bytes | None:
    server.check_alive()
    if found := re.search(r"http monitor on 127\.0\.0\.1:(\d+)", server.log()):
        monitor = http.client.HTTPConnection("127.0.0.1", int(found[1]), timeout=10)
        with contextlib.closing(monitor), contextlib.suppress(OSError):
            monitor.request("GET", path)
            response = monitor.getresponse()
            return response.read() if response.status == 200 else None
    return None


def keeper_of(servers: list[Broker]) -> Broker | None:
    """The server that leads the stream of the sessions."""
    accounts = json.loads(page(servers[0], "/jsz?streams=true") or "{}").get("account_details", [])
    streams = [stream for account in accounts for stream in account.get("stream_detail", [])]
    leaders = [stream.get("cluster", {}).get("leader") for stream in streams if stream["name"] == KEEPER]
    return next((server for server in servers if server.folder.name in leaders), None)


def read_retained(port: int) -> list[Message]:
    """Up to a message of its own, which comes behind them. One that is replaced meanwhile comes live."""
    with contextlib.closing(Connection(port, V5)) as connection:
        connection.send(packets.connect(V5, "reader", clean=True))
        if connection.receive().codes != (0, 0):
            raise ConnectionError("refused")
        connection.send(packets.subscribe(V5, 1, (("ledger/#", RETAIN_AS_PUBLISHED), ("end", 0))))
        found: list[Message] = []
        while True:
            packet = connection.receive()
            if packet.kind == packets.SUBACK:
                connection.send(packets.publish(V5, Message("end", b""), 0))
            elif packet.message and packet.message.topic == "end":
                return found
            elif packet.message and packet.message.retain:
                found.append(packet.message)


class Run:
    def __init__(self, servers: list[Broker]) -> None:
        self.servers = servers
        self.ledger = ledger = Ledger()
        kinds = [(version, qos, f"v{3 if version == V3 else 5}-qos{qos}") for version in (V3, V5) for qos in (1, 2)]
        self.publishers = [Publisher(f"pub-{name}", version, self.ports, ledger, qos) for version, qos, name in kinds]
        kinds += [(V3, 2, "away"), (V5, 2, "clean"), (V5, 2, "member-1"), (V3, 2, "member-2")]
        self.subscribers = [Subscriber(f"sub-{name}", version, self.ports, ledger, qos) for version, qos, name in kinds]
        self.sleeper, clean, *members = self.subscribers[-4:]
        clean.is_persistent = False
        for member in members:
            member.reader, member.filter = "the group", "$share/group/ledger/#"
        ledger.ordered = {it.name for it in self.subscribers[:-3]}
        self.devices: list[Device] = [*self.subscribers, *self.publishers]

    def ports(self) -> list[int]:
        return [port for server in self.servers if (port := server.port)]

    def await_health(self) -> None:
        wait_until(lambda: all(page(server, "/healthz") for server in self.servers), "all servers are healthy", 0.1)

    def await_progress(self, devices: Sequence[Device]) -> None:
        # More than what was on its way.
        goals = [(device, device.progress + 10) for device in devices if not device.is_away]
        for device, goal in goals:

            def has_gone_on(device: Device = device, goal: int = goal) -> bool:
                for server in self.servers:
                    server.check_alive()
                return device.progress >= goal or bool(self.ledger.faults)

            wait_until(has_gone_on, f"{device.name} goes on", 0.02)

    def check_retained(self, promised: dict[str, int]) -> None:
        def is_checked() -> bool:
            with contextlib.suppress(ConnectionError):
                port = random.choice(self.ports())
                found = read_retained(port)
                if promised.keys() - {message.topic for message in found}:
                    # A subscription may miss a topic whose message is just being replaced.
                    self.ledger.counts["second readings"] += 1
                    found += read_retained(port)
                self.ledger.check_retained(promised, found)
                return True
            return False

        wait_until(is_checked, "the retained messages can be read", 0.2)

    def begin(self) -> None:
        for server in self.servers:
            server.start()
        self.await_health()
        for subscriber in self.subscribers:
            subscriber.start()
        wait_until(lambda: all(it.is_subscribed for it in self.subscribers), "all have subscribed")
        for publisher in self.publishers:
            publisher.start()
        self.await_progress(self.devices)

    def kill_one(self) -> None:
        is_cluster = len(self.servers) > 1
        self.sleeper.is_away = random.random() < 0.6
        keeper = keeper_of(self.servers) if is_cluster else None
        victim = keeper if keeper and random.random() < 0.4 else random.choice(self.servers)
        time.sleep(random.uniform(0, 0.3))
        victim.check_alive()
        victim.kill()
        killed_at = time.monotonic()
        self.ledger.counts["kills"] += 1
        if victim is keeper:
            self.ledger.counts["kills of the keeper's server"] += 1
        promised = self.ledger.retained_now()
        if is_cluster:
            self.await_progress(self.devices)
        if random.random() < 0.15:
            victim.launch()
            time.sleep(random.uniform(0, 0.3))
            victim.check_alive()
            victim.kill()
            self.ledger.counts["more kills during a start"] += 1
        victim.start()
        self.check_retained(promised)
        self.await_health()
        self.await_progress(self.devices)
        took = time.monotonic() - killed_at
        print(f"kill {self.ledger.counts['kills']}: {victim.folder.name}, {took:.1f} s", flush=True)

    def finish(self) -> None:
        self.sleeper.is_away = False
        for publisher in self.publishers:
            publisher.is_publishing = False
        wait_until(lambda: not any(it.open for it in self.publishers), "all messages are acknowledged")
        readers = {it.reader for it in self.subscribers if it.is_persistent}
        with contextlib.suppress(Failure):
            wait_until(lambda: not any(map(self.ledger.missing, readers)), "all messages are delivered", 0.2)
        for reader in sorted(readers):
            if missing := self.ledger.missing(reader):
                self.ledger.faults.append(f"{reader} lacks {len(missing)} messages, such as {missing[:5]}")
        self.check_retained(self.ledger.retained_now())

    def close(self) -> None:
        for device in self.devices:
            device.is_stopped = True
        for server in self.servers:
            server.kill()


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/mqtt-kills", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=Path)
    parser.add_argument("--cluster", action="store_true", help="three servers")
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--shards", type=int, default=2)
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="mqtt-kills-"))
    run = Run(servers_in(folder, options.binary, 3 if options.cluster else 1, options.shards))
    ledger = run.ledger
    with contextlib.closing(run):
        try:
            run.begin()
            while ledger.counts["kills"] < options.kills and not ledger.faults:
                run.kill_one()
            run.finish()
        except (Failure, OSError) as failure:
            ledger.faults.append(str(failure))
    ledger.counts["acknowledged messages"] = len(ledger.acknowledged)
    ledger.counts["connections"] = sum(device.connections for device in run.devices)
    print(", ".join(f"{count} {what}" for what, count in ledger.counts.items()))
    for fault in ledger.faults[:20]:
        print(f"FAIL {fault}")
    if ledger.faults:
        print(f"{len(ledger.faults)} faults. The logs and stores are in {folder}.")
        return 1
    shutil.rmtree(folder)
    print("no faults")
    return 0


if __name__ == "__main__":
    sys.exit(main())
