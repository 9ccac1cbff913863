"""Ends servers with SIGKILL while devices of MQTT 3.1.1 and 5 publish and subscribe at QoS 1 and 2.

One server starts again at once. Of three servers, one stays down until all devices go on with the
other two. Some starts are killed too. The ledger checks that
  - each persistent subscriber, also one that is often away, gets each acknowledged message,
  - it first gets each publisher's messages in their order, or with --stores those of each topic,
  - a shared subscription gets each acknowledged message,
  - no subscriber, also none with a clean session, gets a message of QoS 2 twice,
  - no session is lost,
  - after each kill, a new subscription gets the first message behind its SUBACK, and
  - after each kill, each topic retains its last acknowledged message or a later one.
With --spread, the account begins with one session store, and gets more right before each of the
first kills.
The files stay if a check fails. SIGKILL does not lose what the kernel has yet to write.
"""

import contextlib
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import brokers
import packets
from connection import Connection
from devices import Device, Publisher, Subscriber
from messages import LOG, MqttLedger
from packets import V3, V5, Message

from scripts.shared import kills
from scripts.shared.processes import Broker, Failure, wait_until

KEEPER = "$MQTT_keeper"
RETAIN_AS_PUBLISHED = 8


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


def gets_first_message(ports: list[int], topic: str) -> bool:
    """Whether the publisher's shard knows a new filter as soon as its SUBACK has come."""
    with contextlib.ExitStack() as stack:
        publisher = stack.enter_context(contextlib.closing(Connection(random.choice(ports), V5)))
        subscriber = stack.enter_context(contextlib.closing(Connection(random.choice(ports), V5)))
        for connection, name, expiry in ((publisher, "early", 0), (subscriber, "newcomer", 60)):
            connection.send(packets.connect(V5, name, clean=True, expiry=expiry))
            if connection.receive().codes != (0, 0):
                raise ConnectionError("refused")
        subscriber.send(packets.subscribe(V5, 1, ((topic, 1),)))
        if subscriber.receive().codes != (1,):
            raise ConnectionError("not subscribed")
        publisher.send(packets.publish(V5, Message(topic, b"first", 1), 1))
        if publisher.receive().kind != packets.PUBACK:
            raise ConnectionError("not acknowledged")
        try:
            if subscriber.receive().kind != packets.PUBLISH:
                raise ConnectionError("disconnected")
        except TimeoutError:
            return False
        return True


class Run:
    def __init__(self, servers: list[Broker]) -> None:
        self.servers = servers
        self.ledger = ledger = MqttLedger()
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

    def check_new_filter(self) -> None:
        def is_checked() -> bool:
            with contextlib.suppress(ConnectionError):
                topic = f"new/{random.getrandbits(64)}"
                if not gets_first_message(self.ports(), topic):
                    self.ledger.report(f"the first message to {topic} is acknowledged and not delivered")
                return True
            return False

        wait_until(is_checked, "a new subscription is made", 0.2)

    def begin(self) -> None:
        for server in self.servers:
            server.start()
        kills.await_health(self.servers)
        for subscriber in self.subscribers:
            subscriber.start()
        wait_until(lambda: all(it.is_subscribed for it in self.subscribers), "all have subscribed")
        for publisher in self.publishers:
            publisher.start()
        self.await_progress(self.devices)

    def set_stores(self, count: int) -> None:
        for server in self.servers:
            brokers.set_session_stores(server, count)

    def await_stream(self, name: str) -> None:
        def exists() -> bool:
            return f'"{name}"'.encode() in b"".join(kills.page(it, "/jsz?streams=true") or b"" for it in self.servers)

        wait_until(exists, f"{name} is created")

    def kill_one(self, stores: int | None) -> None:
        """With a number of stores, the kill comes while the account is being spread over them."""
        is_cluster = len(self.servers) > 1
        self.sleeper.is_away = random.random() < 0.6
        keeper = kills.leader_of(KEEPER, self.servers) if is_cluster else None
        victim = keeper if keeper and random.random() < 0.4 else random.choice(self.servers)
        if stores:
            self.set_stores(stores)
            self.await_stream(f"{KEEPER}_{stores - 1}")
            time.sleep(random.uniform(0, 0.03))
            victim.kill()
        else:
            kills.kill_soon(victim)
        killed_at = time.monotonic()
        self.ledger.counts["kills"] += 1
        if victim is keeper:
            self.ledger.counts["kills of the keeper's server"] += 1
        promised = self.ledger.retained_now()
        if is_cluster:
            self.await_progress(self.devices)
        kills.start_again(victim, self.ledger.counts)
        self.check_retained(promised)
        kills.await_health(self.servers)
        self.await_progress(self.devices)
        self.check_new_filter()
        took = time.monotonic() - killed_at
        print(f"kill {self.ledger.counts['kills']}: {victim.folder.name}, {took:.1f} s", flush=True)

    def finish(self) -> None:
        self.sleeper.is_away = False
        for publisher in self.publishers:
            publisher.is_publishing = False
        wait_until(lambda: not any(it.open for it in self.publishers), "all messages are acknowledged")
        readers = {it.reader for it in self.subscribers if it.is_persistent}
        with contextlib.suppress(Failure):
            wait_until(lambda: not any(self.ledger.missing(it, LOG) for it in readers), "all messages are delivered", 0.2)
        for reader in sorted(readers):
            self.ledger.check_delivered(reader, LOG)
        self.check_retained(self.ledger.retained_now())

    def close(self) -> None:
        for device in self.devices:
            device.is_stopped = True
        for server in self.servers:
            server.kill()


def main() -> int:
    parser = kills.option_parser("scripts/soak/mqtt-kills", __doc__)
    parser.add_argument("--stores", type=int, default=1, help="session stores of the account")
    parser.add_argument("--spread", action="store_true", help="raise their number under load, one at a time")
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="mqtt-kills-"))
    settings = kills.settings_by_name(options.cluster).items()
    run = Run([brokers.trunkline(options.binary, folder / name, options.shards, more) for name, more in settings])
    ledger = run.ledger
    ledger.is_spread = options.stores > 1
    steps = iter(range(2, options.stores + 1) if options.spread else ())
    if ledger.is_spread and not options.spread:
        run.set_stores(options.stores)
    with contextlib.closing(run):
        try:
            run.begin()
            while ledger.counts["kills"] < options.kills and not ledger.faults:
                run.kill_one(next(steps, None))
            run.finish()
        except (Failure, OSError) as failure:
            ledger.report(str(failure))
    ledger.counts["connections"] = sum(device.connections for device in run.devices)
    return kills.report(ledger.counts, ledger.faults, folder)


if __name__ == "__main__":
    sys.exit(main())
