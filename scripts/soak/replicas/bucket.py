"""A replicated key-value bucket, and the history of the reads and compare-and-sets on it."""

import itertools
import json
import random
import subprocess
import time
from pathlib import Path

from client import Client
from cluster import Json

from scripts.shared.jetstream import Refused
from scripts.shared.processes import NotYet

KEYS = ["a", "b", "c"]
WRONG_LAST_SEQUENCE = 10071


class Bucket:
    name = "KV_chaos"

    def __init__(self, findings: list[str]) -> None:
        self.findings = findings
        self.numbers = itertools.count(1)
        self.history: list[Json] = []
        # The history has values only. That is sound if each revision has one value, and the reverse.
        self.values: dict[int, str] = {0: ""}
        self.revisions: dict[str, int] = {"": 0}

    async def create(self, client: Client) -> None:
        async with client.connected(self.name) as connection:
            await connection.jetstream().create_key_value(bucket="chaos", replicas=3)

    def note(self, revision: int, value: str) -> None:
        known = self.revisions.setdefault(value, revision), self.values.setdefault(revision, value)
        if known != (revision, value):
            self.findings.append(
                f"{time.strftime('%T')} {self.name}: revision {revision} is {value!r}, against {known}"
            )

    def record(self, client: Client, begin: int, **fields: str) -> None:
        self.history.append(
            {"client": int(client.server.name[1:]), "begin": begin, "end": time.monotonic_ns(), **fields}
        )

    async def read(self, client: Client, key: str) -> int:
        """Returns the revision. A direct get may be stale, so this asks the leader."""
        begin = time.monotonic_ns()
        revision, payload = await client.stored(self.name, {"last_by_subj": f"$KV.chaos.{key}"})
        value = payload.decode(errors="replace")
        self.record(client, begin, key=key, outcome="read", value=value)
        self.note(revision, value)
        return revision

    async def compare_and_set(self, client: Client, key: str, revision: int) -> None:
        value, outcome, begin = f"v{next(self.numbers)}", "unknown", time.monotonic_ns()
        try:
            headers = {"Nats-Expected-Last-Subject-Sequence": str(revision)}
            self.note((await client.request(f"$KV.chaos.{key}", value.encode(), headers))["seq"], value)
            outcome = "written"
        except NotYet as error:
            if isinstance(error, Refused) and error.code == WRONG_LAST_SEQUENCE:
                outcome = "conflict"
        finally:
            self.record(client, begin, key=key, outcome=outcome, expected=self.values[revision], value=value)

    async def use(self, client: Client, seen: dict[str, int]) -> None:
        """One operation of a client. `seen` has the revisions that it has read, which may be old."""
        key = random.choice(KEYS)
        if key in seen:
            await self.compare_and_set(client, key, seen.pop(key))
        else:
            seen[key] = await self.read(client, key)

    def check_history(self, folder: Path) -> None:
        path = folder / "history.jsonl"
        path.write_text("".join(json.dumps(operation) + "\n" for operation in self.history))
        checked = subprocess.run(
            ["linearizable", path, folder / "history.html"], capture_output=True, text=True, check=False
        )
        if checked.returncode:
            self.findings.append(f"{self.name}: {checked.stderr.strip()}")
