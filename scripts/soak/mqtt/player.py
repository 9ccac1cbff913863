"""Plays the steps of a dialogue on one broker.

A step ends with *marks*: messages of QoS 1 to all connected clients, which arrive behind what the
step has caused. A *witness* subscribes to everything, and tells when a will has been published.
"""

from dataclasses import replace

import packets
from packets import V3, V5, Message
from speaker import MARKS, Seen, Speaker
from steps import (
    HOUR,
    Answer,
    Connect,
    Crew,
    Leave,
    Publish,
    Repeat,
    Step,
    Subscribe,
    Unsubscribe,
)

WITNESS = "witness"
WITH_WILL = 4
RETAINED_IF_NEW, NO_RETAINED = 1 << 4, 2 << 4


class Player:
    def __init__(self, port: int, is_mosquitto: bool) -> None:
        """The player steers Mosquitto around the faults in `differences.AVOIDED`."""
        self.port, self.is_mosquitto = port, is_mosquitto
        self.online: dict[str, Speaker] = {}
        self.latest: dict[str, Speaker] = {}
        self.seen: dict[str, Seen] = {}
        self.marks = 0
        self.witness = self.connect(Connect(WITNESS, V5, True, 0))
        self.subscribe(self.witness, Subscribe(WITNESS, (("#", 2 | 8), ("$x/#", 2 | 8)), 0))

    def close(self) -> None:
        for speaker in self.latest.values():
            speaker.connection.close()

    def seen_by(self, client: str) -> Seen:
        """The members of a crew, such as `x:0` and `x:1`, count as one client."""
        return self.seen.setdefault(client.split(":")[0], Seen())

    def play(self, step: Step) -> dict[str, Seen]:
        self.seen = {}
        for client, speaker in self.online.items():
            speaker.seen = self.seen_by(client)
        old = self.online.get(step.client)
        if isinstance(step, Connect):
            self.connect(step)
        elif isinstance(step, Crew):
            self.move_crew(step)
        elif step.client in self.online:
            self.act(self.online[step.client], step)
        self.settle()
        if isinstance(step, Connect) and old and old.terms.will:
            # The accepted difference "own will".
            own = self.seen[step.client]
            will = old.terms.will.payload
            own.deliveries = [it for it in own.deliveries if it.message.qos or it.message.payload != will]
        return self.seen

    def settle(self) -> None:
        # A mark may overtake a message that takes another way through the broker, but the round
        # trips of the first one leave none on its way.
        for _ in range(2):
            self.marks += 1
            mark, packet_id = Message(MARKS, b"%d" % self.marks, 1), self.witness.new_id()
            self.witness.send(packets.publish(V5, mark, packet_id))
            self.witness.reply(packets.PUBACK, packet_id)
            for speaker in self.online.values():
                speaker.catch_up(mark.payload)

    def act(self, speaker: Speaker, step: Step) -> None:
        match step:
            case Leave():
                self.leave(step)
            case Subscribe():
                self.subscribe(speaker, step)
            case Unsubscribe():
                speaker.send(packets.unsubscribe(speaker.version, speaker.new_id(), step.filters))
                speaker.expect(packets.UNSUBACK, speaker.last_id)
            case Publish():
                self.publish(speaker, step)
            case Repeat():
                self.repeat(speaker, step)
            case Answer():
                speaker.answers = step.answers
                speaker.pay()

    def connect(self, step: Connect) -> Speaker:
        old = self.online.get(step.client)
        if old and old.terms.will and self.is_mosquitto:
            self.leave(Leave(step.client, "drop"))
            old = None
        speaker = Speaker(self.port, step, self.seen_by(step.client))
        before, self.latest[step.client] = self.latest.get(step.client), speaker
        self.online[step.client] = speaker
        speaker.connect(before)
        if old:
            old.await_end()
            self.await_will(old)
        return speaker

    def leave(self, step: Leave) -> None:
        speaker = self.online.pop(step.client)
        version = speaker.version
        if step.how == "drop" or (step.how == "with will" and version == V3):
            speaker.hang_up()
            self.await_will(speaker)
        elif step.how == "with will":
            speaker.hang_up(packets.disconnect(version, WITH_WILL))
            self.await_will(speaker)
        else:
            expiry = ((packets.SESSION_EXPIRY, 0),) if step.how == "end session" else ()
            speaker.hang_up(packets.disconnect(version, 0, expiry))

    def await_will(self, speaker: Speaker) -> None:
        if will := speaker.terms.will:
            seen = self.witness.seen.deliveries
            self.witness.read_until(lambda: any(it.message.payload == will.payload for it in seen), "a will")

    def subscribe(self, speaker: Speaker, step: Subscribe) -> None:
        filters = tuple(it for it in step.filters if speaker.version == V5 or not it[0].startswith("$share/"))
        if filters and self.is_mosquitto:
            codes = tuple(self.subscribe_anew(speaker, *it, step.identifier) for it in filters)
            speaker.seen.answers.append(("SUBACK", codes))
        elif filters:
            speaker.send(packets.subscribe(speaker.version, speaker.new_id(), filters, step.identifier))
            speaker.expect(packets.SUBACK, speaker.last_id)

    def subscribe_anew(self, speaker: Speaker, text: str, options: int, identifier: int) -> int:
        speaker.send(packets.unsubscribe(speaker.version, speaker.new_id(), (text,)))
        has_existed = speaker.reply(packets.UNSUBACK, speaker.last_id) == (0,)
        if text.startswith("$share/") or (has_existed and options & RETAINED_IF_NEW):
            options = options & ~RETAINED_IF_NEW | NO_RETAINED
        speaker.send(packets.subscribe(speaker.version, speaker.new_id(), ((text, options),), identifier))
        return speaker.reply(packets.SUBACK, speaker.last_id)[0]

    def publish(self, speaker: Speaker, step: Publish) -> None:
        burst, ids = b"", []
        for message in step.messages:
            if step.alias and speaker.version == V5:
                topic = "" if speaker.aliases.get(step.alias) == message.topic else message.topic
                speaker.aliases[step.alias] = message.topic
                properties = (*message.properties, (packets.TOPIC_ALIAS, step.alias))
                message = replace(message, topic=topic, properties=properties)
            ids.append(speaker.new_id())
            burst += packets.publish(speaker.version, message, ids[-1])
        speaker.send(burst)
        qos = step.messages[0].qos
        for packet_id in ids if qos else ():
            speaker.expect(packets.PUBACK if qos == 1 else packets.PUBREC, packet_id)
        for packet_id in ids if qos == 2 else ():
            self.release(speaker, packet_id)
        speaker.ping()

    def release(self, speaker: Speaker, packet_id: int) -> None:
        speaker.send(packets.acknowledge(packets.PUBREL, packet_id))
        speaker.expect(packets.PUBCOMP, packet_id)

    def repeat(self, speaker: Speaker, step: Repeat) -> None:
        # The message could come before or behind a will, and the client's own copy could come twice.
        drops = step.drops and speaker.is_persistent and not speaker.terms.will and speaker.answers == "all"
        packet_id = 1000 + speaker.new_id()
        speaker.send(packets.publish(speaker.version, step.message, packet_id))
        speaker.expect(packets.PUBREC, packet_id)
        if drops:
            self.settle()
            self.leave(Leave(step.client, "drop"))
            speaker = self.connect(replace(speaker.terms, clean=False, answers="all"))
        speaker.send(packets.publish(speaker.version, step.message, packet_id, dup=True))
        speaker.expect(packets.PUBREC, packet_id)
        self.release(speaker, packet_id)

    def move_crew(self, crew: Crew) -> None:
        for number, is_persistent in enumerate(crew.persistent):
            member = f"{crew.client}:{number}"
            if member in self.online:
                self.leave(Leave(member, "disconnect"))
                continue
            is_known = is_persistent and member in self.latest
            speaker = self.connect(Connect(member, V5, not is_persistent, HOUR * is_persistent))
            if not is_known:
                self.subscribe(speaker, Subscribe(member, ((f"$share/{crew.client}/{crew.filter}", crew.qos),), 7))
