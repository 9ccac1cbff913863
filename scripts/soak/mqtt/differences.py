"""Compares what a client has seen of a step on both brokers."""

from collections import Counter, defaultdict
from dataclasses import replace

import packets
from speaker import Delivery, Seen
from steps import HOUR

# The differences that the standard allows.
ACCEPTED = {
    "overlap": "For overlapping subscriptions, one copy may have the highest QoS and all identifiers (5: 3.3.4).",
    "no subscribers": "PUBACK and PUBREC may have 0x00 for 0x10, no matching subscribers (5: 3.4.2.1).",
    "order": "Only messages of one publisher, topic and QoS keep their order (5: 4.6).",
    "member": "Any member of a shared subscription may get a message (5: 4.8.2). They count as one client.",
    "properties": "Only user properties keep their order (5: 2.2.2.2). Expiry is compared in hours.",
    "moment": "A message of QoS 2 may be passed on at PUBLISH or at PUBREL (3.1.1: 4.3.3).",
    "identifiers": "A repeated message may have the subscription identifiers of then or of now (5: 3.8.4).",
    "own will": "The connection that takes over may be in time for the old one's will at QoS 0 (5: 4.1).",
}
# Where Mosquitto 2.0.11 departs from the standard, and how the dialogues avoid that.
AVOIDED = {
    "takeover": "It drops the will of a persistent session. So there the old connection ends first.",
    "options": "A second SUBSCRIBE keeps the old options. So there an UNSUBSCRIBE comes first.",
    "shared": "Shared subscriptions get retained messages. So there they ask for none, and only in 5.",
    "shared $": "Shared subscriptions do not match topics that begin with $. So none asks for them.",
}
NO_SUBSCRIBERS = 0x10

Key = tuple[str, bytes]


def plain(delivery: Delivery) -> Delivery:
    """Without what "properties" and "identifiers" accept."""
    properties = [
        (kind, round(value / HOUR) if kind == packets.MESSAGE_EXPIRY and isinstance(value, int) else value)
        for kind, value in delivery.message.properties
        if not (delivery.again and kind == packets.SUBSCRIPTION_ID)
    ]
    properties.sort(key=lambda it: (it[0], it[1] if it[0] == packets.SUBSCRIPTION_ID else 0))
    return replace(delivery, message=replace(delivery.message, properties=tuple(properties)))


def copies(seen: Seen) -> dict[Key, list[Delivery]]:
    found = defaultdict(list)
    for delivery in seen.deliveries:
        found[delivery.message.topic, delivery.message.payload].append(plain(delivery))
    return found


def merged(all_copies: list[Delivery]) -> tuple[object, ...]:
    messages = [it.message for it in all_copies]
    identifiers = {it for message in messages for it in message.properties if it[0] == packets.SUBSCRIPTION_ID}
    others = {tuple(it for it in message.properties if it not in identifiers) for message in messages}
    flags = {(it.dup, it.again) for it in all_copies}
    return max(it.qos for it in messages), any(it.retain for it in messages), identifiers, others, flags


def orders(seen: Seen) -> dict[Key, list[bytes]]:
    """The first copies of each publisher, topic and QoS. Retained messages have no order."""
    found = defaultdict(list)
    for topic, payload in copies(seen):
        if payload:
            found[topic, payload.split()[0]].append(payload)
    return found


def answers(seen: Seen) -> list[tuple[str, tuple[int, ...]]]:
    return [
        (name, (0,) if name in ("PUBACK", "PUBREC") and codes == (NO_SUBSCRIBERS,) else codes)
        for name, codes in seen.answers
    ]


def difference(ours: Seen, theirs: Seen, is_crew: bool) -> str | None:
    """The first difference that is not accepted."""
    if answers(ours) != answers(theirs):
        return f"answers\n  Trunkline: {ours.answers}\n  Mosquitto: {theirs.answers}"
    our_copies, their_copies = copies(ours), copies(theirs)
    for key in sorted(our_copies.keys() | their_copies.keys()):
        our, their = our_copies.get(key, []), their_copies.get(key, [])
        is_merged = 0 < len(our) < len(their) and merged(our) == merged(their)
        if Counter(our) != Counter(their) and not is_merged:
            return f"deliveries\n  Trunkline: {our}\n  Mosquitto: {their}"
    if not is_crew and orders(ours) != orders(theirs):
        return f"order\n  Trunkline: {list(our_copies)}\n  Mosquitto: {list(their_copies)}"
    if set(ours.released) != set(theirs.released) or Counter(ours.released) - Counter(theirs.released):
        return f"PUBREL\n  Trunkline: {ours.released}\n  Mosquitto: {theirs.released}"
    return None
