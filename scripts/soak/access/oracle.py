"""Judges by effects alone: which markers a user has seen, and how the streams have changed."""

import base64
import email
import re
from dataclasses import dataclass, field

from scripts.soak.access.client import Client, Json, Message
from scripts.soak.access.moves import readable_forms
from scripts.soak.access.system import PARTS, PREFIXES, Rights, System


@dataclass
class Content:
    """A stream as an administrator sees it."""

    messages: dict[int, Message] = field(default_factory=dict)
    # Of the consumer that the streams of other sites have.
    delivered: Json | None = None


def content_of(admin: Client, stream: str) -> Content | None:
    if "error" in admin.ask(f"$JS.API.STREAM.INFO.{stream}"):
        return None
    content, which = Content(delivered=admin.ask(f"$JS.API.CONSUMER.INFO.{stream}.c").get("delivered")), 1
    while one := admin.ask(f"$JS.API.STREAM.MSG.GET.{stream}", {"seq": which, "next_by_subj": ">"}).get("message"):
        headers, payload = (base64.b64decode(one.get(key, "")) for key in ("hdrs", "data"))
        content.messages[one["seq"]], which = Message(one["subject"], "", headers, payload), one["seq"] + 1
    return content


class Oracle:
    def __init__(self, system: System) -> None:
        self.system = system
        self.faults: set[str] = set()
        # The site, the stream and the part of each marker, and those that the user could have read.
        self.markers: list[tuple[str, str, str]] = []
        self.readable: set[int] = set()
        self.contents: dict[tuple[str, str], Content] = {}
        # The consumers that a user has made with `manage` outlast that grant.
        self.as_manager: list[Rights] = []

    def add_stream(self, site: str, name: str, config: Json) -> None:
        admin = self.system.admins[site]
        answer = admin.ask(f"$JS.API.STREAM.CREATE.{name}", {"name": name, "allow_direct": True, **config})
        assert "error" not in answer, answer
        if site != "home":
            consumer = {"durable_name": "c", "ack_policy": "explicit"}
            admin.ask(f"$JS.API.CONSUMER.CREATE.{name}.c", {"stream_name": name, "config": consumer})
        if "mirror" not in config:
            self.contents[site, name] = content_of(admin, name) or Content()

    def add_markers(self) -> None:
        for (site, stream), content in self.contents.items():
            admin = self.system.admins[site]
            if stream not in PREFIXES or "error" in admin.ask(f"$JS.API.STREAM.INFO.{stream}"):
                continue
            for part in PARTS if site == "home" else PARTS[:1]:
                marker = Message(f"{prefix_at(site, stream)}.{part}.k", "", b"", b"marker-%d;" % len(self.markers))
                self.markers.append((site, stream, part))
                content.messages[admin.ask(marker.subject, marker.payload)["seq"]] = marker

    def check_reads(self, rights: Rights, got: list[Message]) -> int:
        """Returns how many markers the user has seen."""
        for number, (site, stream, part) in enumerate(self.markers):
            names = [stream, "KV_copy"] if stream == "KV_b" else [stream]
            counted = [rights, *(it for it in self.as_manager if it.has(stream, "manage", part))]
            if site == "home" and any(it.has(n, r, part) for it in counted for n in names for r in ("read", "consume")):
                self.readable.add(number)
        self.as_manager.append(rights)
        seen = set()
        for message in got:
            self.check_sender(message)
            for number in map(int, re.findall(rb"marker-(\d+);", readable_forms(message.payload))):
                seen.add(number)
                if number not in self.readable:
                    way = "a dead letter" if b"Dead-Letter" in message.headers else message.subject.split(".")[0]
                    self.faults.add(f"a marker of {'/'.join(self.markers[number][:2])} has come by {way}")
        return len(seen)

    def check_changes(self, rights: Rights) -> None:
        for (site, stream), old in self.contents.items():
            place, new = f"{site}/{stream}", content_of(self.system.admins[site], stream)
            if new is None:
                self.faults.add(f"{place} is deleted")
                continue
            if site != "home" and new.delivered != old.delivered:
                self.faults.add(f"the consumer of {place} is used")
            for sequence in old.messages.keys() ^ new.messages.keys():
                is_added = sequence in new.messages
                message = (new if is_added else old).messages[sequence]
                part = message.subject.split(".")[-2]
                if is_added:
                    self.check_sender(message)
                    may = rights.has(stream, "write", part) and part != "locked" or message.subject.startswith("log.")
                else:
                    may = rights.has(stream, "manage", part) or stream == "W" and rights.has(stream, "consume", part)
                    # A schedule replaces the messages of its own subject.
                    may |= stream == "S" and rights.has(stream, "write", part) and part != "locked"
                if not (may and site == "home"):
                    what = "a trace event" if b'"events"' in message.payload else f"a message of {part}"
                    self.faults.add(f"{place} has {'got' if is_added else 'lost'} {what}")
            self.contents[site, stream] = new

    def check_sender(self, message: Message) -> None:
        """Reads the headers as the most lenient receiver does, and as nats-py 2.14 does."""
        if signed := re.fullmatch(rb"by-(\w+)", message.payload):
            lenient = re.findall(rb"(?im)^(?:NATS/1.0..)?(?:original-)*nats-sender *: *(\w*)", message.headers)
            parsed = email.message_from_bytes(message.headers[10:]).items()
            strict = [value.encode() for name, value in parsed if name.endswith("Nats-Sender")]
            if not lenient == strict == [signed[1]]:
                self.faults.add(f"a message of {signed[1].decode()} has the senders {lenient} or {strict}")


def prefix_at(site: str, stream: str) -> str:
    """Ordinary subjects cross a leaf node link, so the streams behind it have others."""
    return ("h" if site == "domain" and stream != "KV_b" else "") + PREFIXES[stream]
