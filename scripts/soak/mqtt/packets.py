"""The packets of MQTT 3.1.1 and 5, as a client writes and reads them."""

from dataclasses import dataclass

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = range(1, 8)
SUBSCRIBE, SUBACK, UNSUBSCRIBE, UNSUBACK, PINGREQ, PINGRESP, DISCONNECT = range(8, 15)

FORMAT, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION = 1, 2, 3, 8, 9
SUBSCRIPTION_ID, SESSION_EXPIRY, TOPIC_ALIAS, USER = 11, 17, 35, 38
# The properties of messages that are numbers of a fixed size.
NUMBER_BYTES = {FORMAT: 1, MESSAGE_EXPIRY: 4, SESSION_EXPIRY: 4, TOPIC_ALIAS: 2}

# The levels of the protocol in CONNECT.
V3, V5 = 4, 5

Value = int | bytes | tuple[bytes, bytes]
Properties = tuple[tuple[int, Value], ...]


@dataclass(frozen=True)
class Message:
    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    properties: Properties = ()


@dataclass(frozen=True)
class Packet:
    kind: int
    id: int = 0
    # Reason codes. Those of CONNACK follow "session present".
    codes: tuple[int, ...] = ()
    message: Message | None = None
    dup: bool = False


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def short(number: int) -> bytes:
    return number.to_bytes(2, "big")


def sized(data: bytes) -> bytes:
    return short(len(data)) + data


def frame(kind: int, body: bytes = b"", flags: int = 0) -> bytes:
    return bytes([kind << 4 | flags]) + varint(len(body)) + body


def block(version: int, properties: Properties) -> bytes:
    written = b""
    for kind, value in properties:
        written += bytes([kind])
        if isinstance(value, tuple):
            written += sized(value[0]) + sized(value[1])
        elif isinstance(value, bytes):
            written += sized(value)
        elif kind == SUBSCRIPTION_ID:
            written += varint(value)
        else:
            written += value.to_bytes(NUMBER_BYTES[kind], "big")
    return varint(len(written)) + written if version == V5 else b""


def connect(version: int, name: str, clean: bool, expiry: int = 0, will: Message | None = None) -> bytes:
    flags, rest = clean << 1, sized(name.encode())
    if will:
        flags |= 4 | will.qos << 3 | will.retain << 5
        rest += block(version, will.properties) + sized(will.topic.encode()) + sized(will.payload)
    properties = block(version, ((SESSION_EXPIRY, expiry),) if expiry else ())
    return frame(CONNECT, sized(b"MQTT") + bytes([version, flags]) + short(0) + properties + rest)


def publish(version: int, message: Message, packet_id: int, dup: bool = False) -> bytes:
    head = sized(message.topic.encode()) + (short(packet_id) if message.qos else b"")
    flags = dup << 3 | message.qos << 1 | message.retain
    return frame(PUBLISH, head + block(version, message.properties) + message.payload, flags)


def acknowledge(kind: int, packet_id: int) -> bytes:
    return frame(kind, short(packet_id), 2 if kind == PUBREL else 0)


def subscribe(version: int, packet_id: int, filters: tuple[tuple[str, int], ...], identifier: int = 0) -> bytes:
    body = short(packet_id) + block(version, ((SUBSCRIPTION_ID, identifier),) if identifier else ())
    for text, options in filters:
        body += sized(text.encode()) + bytes([options if version == V5 else options & 3])
    return frame(SUBSCRIBE, body, 2)


def unsubscribe(version: int, packet_id: int, filters: tuple[str, ...]) -> bytes:
    names = b"".join(sized(text.encode()) for text in filters)
    return frame(UNSUBSCRIBE, short(packet_id) + block(version, ()) + names, 2)


def disconnect(version: int, reason: int = 0, properties: Properties = ()) -> bytes:
    return frame(DISCONNECT, bytes([reason]) + block(version, properties) if version == V5 else b"")


class Reader:
    """Takes values from the front of bytes. Raises `EOFError` if they are too few."""

    def __init__(self, data: bytes) -> None:
        self.rest = data

    def take(self, count: int) -> bytes:
        if count > len(self.rest):
            raise EOFError
        taken, self.rest = self.rest[:count], self.rest[count:]
        return taken

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size), "big")

    def varint(self) -> int:
        low = self.number(1)
        return low if low < 128 else low & 127 | self.varint() << 7

    def sized(self) -> bytes:
        return self.take(self.number(2))

    def value(self, kind: int) -> Value:
        if kind in NUMBER_BYTES:
            return self.number(NUMBER_BYTES[kind])
        if kind == SUBSCRIPTION_ID:
            return self.varint()
        return (self.sized(), self.sized()) if kind == USER else self.sized()

    def properties(self) -> Properties:
        inner, found = Reader(self.take(self.varint())), []
        while inner.rest:
            kind = inner.number(1)
            found.append((kind, inner.value(kind)))
        return tuple(found)


def parse(version: int, first: int, body: bytes) -> Packet:
    kind, reader = first >> 4, Reader(body)
    if kind == PUBLISH:
        topic, qos = reader.sized().decode(), first >> 1 & 3
        packet_id = reader.number(2) if qos else 0
        properties = reader.properties() if version == V5 else ()
        message = Message(topic, reader.rest, qos, bool(first & 1), properties)
        return Packet(kind, packet_id, message=message, dup=bool(first & 8))
    if kind in (CONNACK, DISCONNECT, PINGRESP):
        return Packet(kind, codes=tuple(body[: 2 if kind == CONNACK else 1]))
    packet_id = reader.number(2)
    if kind not in (SUBACK, UNSUBACK):
        return Packet(kind, packet_id, tuple(reader.rest[:1] or b"\0"))
    if version == V5:
        reader.take(reader.varint())
    return Packet(kind, packet_id, tuple(reader.rest))
