"""Devices that keep their side of a session, and reconnect to any server that is up."""

import contextlib
import random
import threading
import time
from collections.abc import Callable

import packets
from connection import Connection
from messages import MqttLedger, message_of
from packets import Packet

from scripts.shared.processes import Failure

DAY = 86_400
WINDOW = 8
TICK_S = 0.02
# Identifiers come round soon, so that a server which remembers one for too long loses a message.
IDS = 20


class Device(threading.Thread):
    def __init__(self, name: str, version: int, ports: Callable[[], list[int]], ledger: MqttLedger) -> None:
        super().__init__(name=name, daemon=True)
        self.version, self.ports, self.ledger = version, ports, ledger
        self.is_persistent = True
        self.is_away = False
        self.is_stopped = False
        self.connections = 0
        # Grows with each message that is acknowledged or has come.
        self.progress = 0

    def run(self) -> None:
        while not self.is_stopped:
            try:
                if not self.is_away and (ports := self.ports()):
                    with contextlib.closing(Connection(random.choice(ports), self.version)) as connection:
                        self.converse(connection)
            except OSError:
                pass
            except Failure as failure:
                self.ledger.report(f"{self.name}: {failure}")
            time.sleep(0.1)

    def converse(self, connection: Connection) -> None:
        connection.send(packets.connect(self.version, self.name, not self.is_persistent, DAY * self.is_persistent))
        answer = connection.receive()
        if answer.kind != packets.CONNACK:
            raise Failure(f"{answer} comes before CONNACK")
        present, code = answer.codes
        if code:
            return
        if self.is_persistent and self.connections and not present:
            raise Failure("its session is lost")
        self.connections += 1
        self.resume(connection)
        while not (self.is_stopped or self.is_away):
            self.tick(connection)
            with contextlib.suppress(TimeoutError):
                self.take(connection, connection.receive(TICK_S))

    def resume(self, connection: Connection) -> None:
        raise NotImplementedError

    def tick(self, connection: Connection) -> None:
        """Sends what is due."""

    def take(self, connection: Connection, packet: Packet) -> None:
        raise NotImplementedError


class Publisher(Device):
    def __init__(self, name: str, version: int, ports: Callable[[], list[int]], ledger: MqttLedger, qos: int) -> None:
        super().__init__(name, version, ports, ledger)
        self.qos = qos
        self.is_publishing = True
        self.sent = 0
        self.due_at = 0.0
        # The numbers of the messages that are not finished, and the identifiers that have had PUBREC.
        self.open: dict[int, int] = {}
        self.received: set[int] = set()

    def resume(self, connection: Connection) -> None:
        for packet_id, number in self.open.items():
            if packet_id in self.received:
                connection.send(packets.acknowledge(packets.PUBREL, packet_id))
            else:
                message = message_of(self.name, self.qos, number)
                connection.send(packets.publish(self.version, message, packet_id, dup=True))

    def tick(self, connection: Connection) -> None:
        if not self.is_publishing or time.monotonic() < self.due_at:
            return
        self.due_at = time.monotonic() + random.uniform(0, 8 * TICK_S)
        for _ in range(random.randint(0, WINDOW - len(self.open))):
            packet_id = self.sent % IDS + 1
            if packet_id in self.open:
                return
            self.sent += 1
            self.open[packet_id] = self.sent
            connection.send(packets.publish(self.version, message_of(self.name, self.qos, self.sent), packet_id))

    def take(self, connection: Connection, packet: Packet) -> None:
        if packet.kind == packets.DISCONNECT:
            return
        # PUBCOMP may say that the identifier is unknown: the server has had PUBREL before.
        if packet.id not in self.open or (packet.codes[0] >= 0x80 and packet.kind != packets.PUBCOMP):
            raise Failure(f"it gets {packet}")
        self.ledger.acknowledge_publish(self.name, self.qos, self.open[packet.id])
        if packet.kind == packets.PUBREC:
            self.received.add(packet.id)
            connection.send(packets.acknowledge(packets.PUBREL, packet.id))
        else:
            self.received.discard(packet.id)
            del self.open[packet.id]
            self.progress += 1


class Subscriber(Device):
    """A persistent one subscribes once. It takes a message of QoS 2 when it first sees its identifier."""

    def __init__(self, name: str, version: int, ports: Callable[[], list[int]], ledger: MqttLedger, qos: int) -> None:
        super().__init__(name, version, ports, ledger)
        self.qos = qos
        # The members of a shared subscription have one reader in the ledger.
        self.reader, self.filter = name, "ledger/#"
        self.is_subscribed = False
        self.unreleased: set[int] = set()

    def resume(self, connection: Connection) -> None:
        if not self.is_persistent:
            self.unreleased.clear()
        if not (self.is_persistent and self.is_subscribed):
            connection.send(packets.subscribe(self.version, 1, ((self.filter, self.qos),)))

    def take(self, connection: Connection, packet: Packet) -> None:
        if message := packet.message:
            if packet.id not in self.unreleased and not message.retain:
                self.ledger.deliver_publish(self.reader, message)
                self.progress += 1
            if message.qos == 2:
                self.unreleased.add(packet.id)
            if message.qos:
                connection.send(packets.acknowledge(packets.PUBACK if message.qos == 1 else packets.PUBREC, packet.id))
        elif packet.kind == packets.PUBREL:
            self.unreleased.discard(packet.id)
            connection.send(packets.acknowledge(packets.PUBCOMP, packet.id))
        elif packet.kind == packets.SUBACK:
            if packet.codes != (self.qos,):
                raise Failure(f"it gets {packet}")
            self.is_subscribed = True
