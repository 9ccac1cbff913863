"""An application that keeps creating and deleting buckets and durable consumers."""

import asyncio
import contextlib
import itertools

from scripts.shared.processes import Failure, NotYet
from scripts.shared.wire import Wire

# The names of all that it creates contain this.
MARK = "churn"


async def churn(port: int, stream: str) -> None:
    """Runs until it is cancelled. Its consumers are on `stream`."""
    for number in itertools.count():
        with contextlib.suppress(OSError, TimeoutError, Failure, NotYet):
            wire = await Wire.connect("127.0.0.1", port)
            with contextlib.closing(wire):
                await asyncio.wait_for(use_once(wire, stream, f"{MARK}{number % 5}"), 10)
        await asyncio.sleep(0.02)


async def use_once(wire: Wire, stream: str, name: str) -> None:
    bucket = {"name": f"KV_{name}", "subjects": [f"$KV.{name}.>"], "max_msgs_per_subject": 1}
    consumer = {"stream_name": stream, "config": {"durable_name": name}}
    with contextlib.suppress(NotYet):
        await wire.api(f"STREAM.CREATE.KV_{name}", bucket)
        await wire.send(f"$KV.{name}.key", b"value")
        await wire.api(f"CONSUMER.CREATE.{stream}.{name}", consumer)
        await asyncio.sleep(0.05)
    await wire.api(f"STREAM.DELETE.KV_{name}")
    await wire.api(f"CONSUMER.DELETE.{stream}.{name}")
