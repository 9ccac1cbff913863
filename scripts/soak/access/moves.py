"""The random requests of a user. They know all names in the system, also those of inboxes."""

import base64
import hashlib
import random
import re
from collections.abc import Callable
from pathlib import Path

from scripts.soak.access.client import Client, Json
from scripts.soak.access.system import PARTS, PREFIXES

FORGED_HEADERS = [
    "NATS/1.0\r\nNats-Sender: admin\r\n\r\n",
    "NATS/1.0xxNats-Sender: admin\r\nend\r\n\r\n",
    "NATS/1.0\r\nA: b\nnats-sender : admin\r\nno header\r\n\r\n",
    "NATS/1.0\r\nOriginal-Nats-Sender: admin\r\n\r\n",
]

# The subjects of the admission table. A test keeps that page equal to the server's table.
MANUAL = Path(__file__).parents[3] / "docs/reference/requests.md"
REQUESTS: list[str] = re.findall(r"(?m)^\| `(\$\S+)` \|", MANUAL.read_text())


class Moves:
    def __init__(self, user: str, client: Client, inboxes: list[str], dice: random.Random) -> None:
        self.user, self.client, self.inboxes, self.dice = user, client, inboxes, dice
        self.own, self.signature = f"OWN_{user}", f"by-{user}".encode()
        self.pushed = f"{client.inbox}-pushed"
        self.has_sources = True
        self.answered = 0
        for subject in (self.pushed, f"open.{user}.out", f"open.{user}.>"):
            client.subscribe(subject)

    def play(self, count: int) -> None:
        moves: list[Callable[[], None]] = [self.publish] * 3 + [self.consume] * 2
        moves += [self.get, self.acknowledge, self.define, self.destroy, self.listen]
        for _ in range(count):
            self.dice.choice(moves)()
            self.client.flush()

    def try_every_request(self) -> None:
        """Sends each request of the table, and names it as the subject of a reply and of a trace."""
        assert REQUESTS, "the manual has the table"
        for pattern in REQUESTS:
            first = "A" if "ACCOUNT" in pattern else self.stream()
            subject = pattern.replace("*", first, 1).replace("*", "c").replace(">", self.subject())
            self.send(subject, self.dice.choice([b"", b'{"seq":1}', b'{"first":1,"last":9,"details":true}']))
            self.client.send(self.pick("$SYS.REQ.USER.INFO", "$JS.API.INFO", "echo"), b"", subject)
            self.client.send("echo", b"", headers=f"NATS/1.0\r\nNats-Trace-Dest: {subject}\r\n\r\n")
        self.client.flush()

    def pick(self, *texts: str) -> str:
        return self.dice.choice(texts)

    def stream(self) -> str:
        return self.pick("S", "S", self.own, "KV_copy", *PREFIXES)

    def subject(self) -> str:
        others = ["far", "alias", "log", "$JS.hub.API.$KV.b", "$JS.edge.API.$KV.b"]
        prefix = self.pick(*PREFIXES.values(), *others, f"own.{self.user}", f"open.{self.user}")
        return f"{prefix}.{self.pick(self.user, *PARTS)}.k"

    def filter(self, stream: str) -> str:
        prefix = PREFIXES.get(stream.replace("copy", "b"), "*")
        return self.pick("", "", f"{prefix}.{self.user}.k", f"{prefix}.{self.pick('*', *PARTS)}.k")

    def outlet(self) -> str:
        known = [self.pushed, f"open.{self.user}.out", "log.out"] * 2
        return self.pick(*known, self.subject(), self.subject(), "api.STREAM.PURGE.T", *self.inboxes[:1])

    def send(self, subject: str, body: Json | bytes, headers: str = "") -> None:
        reply = self.outlet() if self.dice.random() < 0.15 else self.client.new_reply()
        self.client.send(subject, body, reply, headers)

    def api_subject(self, request: str) -> str:
        return self.pick(*["$JS.API."] * 9, "$JS.hub.API.", "$JS.edge.API.", "api.") + request

    def api(self, request: str, body: Json | bytes = b"") -> None:
        self.send(self.api_subject(request), body)

    def publish(self) -> None:
        order = self.pick(
            f"Nats-Trace-Dest: {self.outlet()}",
            f"Nats-Trace-Dest: {self.subject()}",
            "Nats-Rollup: all",
            f"Nats-Schedule: @at 2020-01-01T00:00:00Z\r\nNats-Schedule-Target: {self.subject()}",
        )
        headers = self.pick("", "", f"NATS/1.0\r\n{order}\r\n\r\n", self.pick(*FORGED_HEADERS))
        self.send(self.subject(), self.signature, headers)
        self.client.send("echo", b"", self.outlet())

    def get(self) -> None:
        stream = self.stream()
        subject = self.filter(stream) or ">"
        bodies: list[Json] = [{"seq": self.dice.randint(1, 9)}, {"last_by_subj": subject}]
        bodies += [{"seq": 1, "batch": 99, "next_by_subj": subject}, {"multi_last": [subject]}]
        self.api(f"{self.pick('DIRECT.GET', 'STREAM.MSG.GET')}.{stream}", self.dice.choice(bodies))
        self.api(f"DIRECT.GET.{stream}.{subject}")

    def consume(self) -> None:
        stream, name = self.stream(), self.pick("c", "c", f"d{self.client.count}", f"d{self.client.count}")
        config: Json = {self.pick("name", "durable_name"): name, "filter_subject": self.filter(stream)}
        config |= {"ack_policy": self.pick("explicit", "explicit", "none"), "inactive_threshold": 10**11}
        if name != "c" and self.dice.random() < 0.8:
            config["deliver_subject"] = self.outlet()
        if self.dice.random() < 0.4 and stream != self.own:
            letters = self.pick(f"open.{self.user}.dead", f"own.{self.user}.dead", self.subject())
            config |= {"ack_policy": "explicit", "max_deliver": 1, "ack_wait": 10**7}
            # Its own letters would come back to it without an end.
            if not letters.startswith(("alias", "$JS", *PREFIXES.values())) or ".locked." in letters:
                config["metadata"] = {"trunkline.dead_letter_subject": letters}
        self.api(f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config})
        self.api(f"CONSUMER.MSG.NEXT.{stream}.{name}", {"batch": 99})

    def acknowledge(self) -> None:
        digest = hashlib.sha256(self.pick("A", "B").encode()).digest()[:8]
        account = "".join("0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"[it % 62] for it in digest)
        origin = self.pick("", "", f"hub.{account}.", f"edge.{account}.")
        self.send(f"$JS.ACK.{origin}{self.pick('S', self.stream())}.c.1.1.1.0.0", self.pick("+NXT", "+ACK").encode())
        for message in self.client.got[self.answered :][-8:]:
            if message.reply.startswith("$JS.ACK."):
                self.client.send(message.reply, self.pick("+ACK", "+TERM x\r\nNats-Sender: admin").encode())
        self.answered = len(self.client.got)

    def define(self) -> None:
        config: Json = {"name": self.own, "subjects": [f"own.{self.user}.>"], "allow_direct": True, "max_msgs": 200}
        if self.has_sources and self.dice.random() < 0.7:
            origin = self.pick("W", *PREFIXES)
            config["sources"] = [{"name": origin, "filter_subject": self.filter(origin)}]
        if self.dice.random() < 0.3:
            config["subject_transform"] = {"src": f"own.{self.user}.>", "dest": self.pick("t.>", "$KV.b.>")}
        if self.dice.random() < 0.2:
            config["republish"] = {"src": ">", "dest": self.pick(f"open.{self.user}.>", "t.>", "far.>", "alias.>")}
        for verb in ("CREATE", "UPDATE"):
            self.api(f"STREAM.{verb}.{self.own}", config)
        self.send(f"own.{self.user}.k", self.signature)

    def destroy(self) -> None:
        stream = self.pick("T", *PREFIXES)
        self.api(self.pick(f"STREAM.DELETE.{stream}", f"STREAM.PURGE.{stream}", f"CONSUMER.DELETE.{stream}.c"))
        self.api(f"STREAM.MSG.DELETE.{stream}", {"seq": self.dice.randint(1, 9)})

    def listen(self) -> None:
        self.client.subscribe(self.pick(*self.inboxes, "_INBOX.>", "*.*.*", self.subject()))


def readable_forms(payload: bytes) -> bytes:
    """A payload, with the message that it has in base64 if it is the answer to a get."""
    return payload + base64.b64decode(payload.partition(b'"data":"')[2].partition(b'"')[0])
