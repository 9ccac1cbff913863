"""Paho for Python, mosquitto_pub and mosquitto_sub against a server binary, with nats-py on the other side.

Usage: mqtt.py SERVER_BINARY [server flags...]

Each behaviour gets a server of its own. The output is that of suite.py.
"""

import asyncio
import functools
import re
import sys
import tempfile
from pathlib import Path

from bench import check, check_equal, eventually, flush
from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from suite import main

SETTINGS = "jetstream { store_dir: store }\nmqtt { host: 127.0.0.1, port: -1 }\n"


def start(bench):
    with tempfile.NamedTemporaryFile("w", suffix=".conf") as file:
        file.write(SETTINGS)
        file.flush()
        return bench.server("-c", file.name)


async def mqtt_port(server):
    def announced():
        return re.search(r"MQTT clients on mqtt://127\.0\.0\.1:(\d+)", Path(server.log.name).read_text())

    await eventually(announced, "the port for MQTT is in the log")
    return int(announced()[1])


def properties(kind, **values):
    made = Properties(kind)
    for name, value in values.items():
        setattr(made, name, value)
    return made


class Device:
    """A Paho client that collects what it gets."""

    def __init__(self, version, name, persistent):
        clean = {} if version == paho.MQTTv5 else {"clean_session": not persistent}
        self.client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, protocol=version, **clean)
        self.connack, self.granted, self.messages = None, {}, []
        self.client.on_connect = lambda _client, _data, flags, reason, _more: setattr(self, "connack", (flags, reason))
        self.client.on_subscribe = lambda _client, _data, mid, codes, _more: self.granted.update({mid: codes})
        self.client.on_message = lambda _client, _data, message: self.messages.append(message)

    async def subscribe(self, topic, qos):
        _, mid = self.client.subscribe(topic, qos)
        await eventually(lambda: mid in self.granted, f"SUBACK for {topic}")
        check_equal(self.granted[mid][0].value, qos, "the granted QoS")

    async def publish(self, *arguments, **options):
        await eventually(self.client.publish(*arguments, **options).is_published, "a message is acknowledged")

    async def got(self, count):
        await eventually(lambda: len(self.messages) >= count, lambda: f"{count} messages; {len(self.messages)} so far")
        return [(it.topic, it.payload, it.qos, bool(it.retain)) for it in self.messages]

    async def close(self):
        self.client.disconnect()
        await asyncio.to_thread(self.client.loop_stop)


async def connect(bench, port, version, name, persistent=False, will=None):
    device, options = Device(version, name, persistent), {}
    if version == paho.MQTTv5 and persistent:
        options = {"clean_start": False, "properties": properties(PacketTypes.CONNECT, SessionExpiryInterval=3600)}
    if will:
        device.client.will_set(*will)
    device.client.connect("127.0.0.1", port, **options)
    device.client.loop_start()
    bench.connections.append(device)
    await eventually(lambda: device.connack, "CONNACK")
    check(not device.connack[1].is_failure, f"{name} is refused: {device.connack[1]}")
    return device


async def with_nats(bench, version):
    server = start(bench)
    device = await connect(bench, await mqtt_port(server), version, "device")
    nats = await bench.connect(server)
    subscription = await nats.subscribe("up.>")
    await flush(nats)
    await device.subscribe("+/lamp", 2)
    for qos in range(3):
        await device.publish("up/lamp", b"%d" % qos, qos)
        message = await subscription.next_msg(timeout=10)
        check_equal((message.subject, message.data), ("up.lamp", b"%d" % qos), "what NATS gets")
        await device.got(qos + 1)
    await nats.publish("down.lamp", b"on")
    wanted = [("up/lamp", b"%d" % qos, qos, False) for qos in range(3)] + [("down/lamp", b"on", 0, False)]
    check_equal(await device.got(4), wanted, "what the device gets")


async def session_retained_and_will(bench, version):
    port = await mqtt_port(start(bench))
    sleeper = await connect(bench, port, version, "sleeper", persistent=True)
    await sleeper.subscribe("orders/#", 2)
    await sleeper.close()
    sender = await connect(bench, port, version, "sender", will=("state/sender", b"gone", 1))
    for number in range(6):
        await sender.publish("orders/new", b"%d" % number, 2)
    await sender.publish("state/sender", b"here", 1, retain=True)
    sleeper = await connect(bench, port, version, "sleeper", persistent=True)
    check(sleeper.connack[0].session_present, "the session is present")
    wanted = [("orders/new", b"%d" % number, 2, False) for number in range(6)]
    check_equal(await sleeper.got(6), wanted, "the queued messages")
    await sleeper.subscribe("state/+", 1)
    check_equal((await sleeper.got(7))[6:], [("state/sender", b"here", 1, True)], "the retained message")
    await asyncio.to_thread(sender.client.loop_stop)
    sender.client.socket().close()
    check_equal((await sleeper.got(8))[7:], [("state/sender", b"gone", 1, False)], "the will")


async def request_to_a_nats_service(bench):
    server = start(bench)
    device = await connect(bench, await mqtt_port(server), paho.MQTTv5, "asker")
    nats = await bench.connect(server)
    service = await nats.subscribe("service.upper")
    await flush(nats)
    await device.subscribe("answers/asker", 1)
    asked = properties(
        PacketTypes.PUBLISH, ResponseTopic="answers/asker", CorrelationData=b"\0\xff 7", UserProperty=("Unit", "cm")
    )
    await device.publish("service/upper", b"quiet", 1, properties=asked)
    request = await service.next_msg(timeout=10)
    check_equal(request.headers.get("Unit"), "cm", "the user property as a header")
    await nats.publish(request.reply, request.data.upper(), headers={"Served-By": "python"})
    check_equal(await device.got(1), [("answers/asker", b"QUIET", 0, False)], "the answer")
    answer = device.messages[0].properties
    check_equal(answer.CorrelationData, b"\0\xff 7", "its correlation data")
    check_equal(answer.UserProperty, [("Served-By", "python")], "its header as a user property")


async def mosquitto_tools(bench, version):
    server = start(bench)
    port = await mqtt_port(server)
    where = ["-h", "127.0.0.1", "-p", str(port), "-V", "5" if version == paho.MQTTv5 else "311", "-q", "2"]
    nats = await bench.connect(server)
    subscription = await nats.subscribe("room.*")
    await flush(nats)
    publisher = await asyncio.create_subprocess_exec("mosquitto_pub", *where, "-t", "room/1", "-m", "21.5", "-r")
    check_equal(await publisher.wait(), 0, "the status of mosquitto_pub")
    check_equal((await subscription.next_msg(timeout=10)).data, b"21.5", "what NATS gets")
    subscriber = await asyncio.create_subprocess_exec(
        "mosquitto_sub", *where, "-t", "room/#", "-C", "2", "-W", "20", "-F", "%t %q %r %p", stdout=asyncio.subprocess.PIPE
    )
    check_equal(await subscriber.stdout.readline(), b"room/1 2 1 21.5\n", "the retained message")
    await nats.publish("room.2", b"19")
    check_equal(await subscriber.stdout.read(), b"room/2 0 0 19\n", "the message from NATS")
    check_equal(await subscriber.wait(), 0, "the status of mosquitto_sub")


def in_version(behaviour, version, name):
    bound = functools.partial(behaviour, version=version)
    bound.__name__ = f"{behaviour.__name__}, {name}"
    return bound


BEHAVIOURS = [
    in_version(behaviour, version, name)
    for behaviour in (with_nats, session_retained_and_will, mosquitto_tools)
    for version, name in ((paho.MQTTv311, "3.1.1"), (paho.MQTTv5, "5"))
] + [request_to_a_nats_service]

if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    sys.exit(asyncio.run(main(sys.argv[1:], "paho", BEHAVIOURS)))
