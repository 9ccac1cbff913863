"""Requests to the API of JetStream, for any client that can send one."""

import base64
import json
from abc import ABC, abstractmethod
from typing import Any

from scripts.shared.processes import NotYet

Json = dict[str, Any]

NO_MESSAGE = 10037


def code_of(answer: Json) -> int:
    """The `err_code` of an answer of JetStream, or its `code` if it has none, or 0."""
    error = answer.get("error")
    return int(error.get("err_code") or error["code"]) if error else 0


class Refused(NotYet):
    """A request has got a status, or an error of JetStream."""

    def __init__(self, subject: str, code: int, text: str) -> None:
        super().__init__(f"{subject}: {text}")
        self.code = code


def accepted(subject: str, data: bytes) -> Json:
    """An answer of JetStream. An error raises `Refused`."""
    answer: Json = json.loads(data)
    if code := code_of(answer):
        raise Refused(subject, code, str(answer["error"]))
    return answer


class Api(ABC):
    @abstractmethod
    async def request(self, subject: str, payload: bytes) -> Json:
        """The answer of JetStream. An error raises `Refused`."""

    async def api(self, subject: str, body: Json | None = None) -> Json:
        return await self.request(f"$JS.API.{subject}", json.dumps(body).encode() if body else b"")

    async def stored(self, stream: str, which: Json) -> tuple[int, bytes]:
        """The sequence and payload of a message, from the leader. Without a message, 0 and nothing."""
        try:
            message = (await self.api(f"STREAM.MSG.GET.{stream}", which))["message"]
        except Refused as refusal:
            if refusal.code == NO_MESSAGE:
                return 0, b""
            raise
        return message["seq"], base64.b64decode(message.get("data", ""))
