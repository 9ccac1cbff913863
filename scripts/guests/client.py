"""The clients of `scripts/platforms`: `client.py HOST:PORT COMMAND ARGUMENT...`."""

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Awaitable, Callable

from scripts.shared.jetstream import Refused
from scripts.shared.ledger import Ledger
from scripts.shared.wire import Wire

HOST, PORT = sys.argv[1].split(":")
# Only a server that hangs takes longer, also in an emulated machine.
PATIENCE = 300
FAILURES = (OSError, TimeoutError, Refused)


async def connect() -> Wire:
    return await asyncio.wait_for(Wire.connect(HOST, int(PORT)), 10)


async def declare(replicas: str) -> Wire:
    """Creates the stream S, or changes its replicas."""
    wire, config = await connect(), {"name": "S", "num_replicas": int(replicas)}
    verb = "UPDATE" if (await wire.api("STREAM.NAMES"))["total"] else "CREATE"
    await wire.api(f"STREAM.{verb}.S", config)
    return wire


async def store(replicas: str) -> None:
    """Stores a message, reads it back, and prints its sequence."""
    wire = await asyncio.wait_for(declare(replicas), 30)
    sequence = (await wire.request("S", b"kept"))["seq"]
    assert await wire.stored("S", {"seq": sequence}) == (sequence, b"kept")
    print(f"stored as {sequence}.")


async def fill(megabytes: str) -> None:
    wire = await declare("1")
    for _ in range(int(megabytes)):
        await asyncio.gather(*(wire.request("S", bytes(10_000)) for _ in range(100)))


async def subscribe(count: str) -> None:
    """Makes so many subscriptions, and gets a message on the last one."""
    wire, got = await connect(), asyncio.Event()
    wire.listeners[count.encode()] = lambda _: got.set()
    wire.write(b"".join(b"SUB devices.%08d %d\r\n" % (it, it) for it in range(1, int(count) + 1)))
    wire.write(b"PUB devices.%08d 0\r\n\r\n" % int(count))
    await got.wait()


async def exchange(count: str) -> None:
    """Each of so many clients gets a message from each other one."""
    wires = [await connect() for _ in range(int(count))]
    got: asyncio.Queue[bytes] = asyncio.Queue()
    for wire in wires:
        wire.listeners[b"1"] = lambda it: got.put_nowait(it.data)
        wire.write(b"SUB all 1\r\n")
        await wire.send("unheard")
    for number, wire in enumerate(wires):
        wire.send("all", b"%d" % number)
    sent = [b"%d" % number for number in range(len(wires))] * len(wires)
    assert sorted([await got.get() for _ in sent]) == sorted(sent)


async def login(token: str) -> None:
    """Prints the server's answer to a login."""
    reader, writer = await asyncio.open_connection(HOST, int(PORT))
    await reader.readline()
    writer.write(f"CONNECT {json.dumps({'verbose': False, 'auth_token': token})}\r\nPING\r\n".encode())
    print((await reader.readline()).decode())


async def ledger() -> None:
    """Publishes until its input ends, and then looks for each acknowledged message."""
    book, wire = Ledger(), await connect()
    step = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    acked_at, pause, late_failures = time.monotonic(), 0.0, 0
    for message in map(str, itertools.count(time.time_ns())):
        await asyncio.sleep(0.2)
        try:
            if wire.transport.is_closing():
                wire = await asyncio.wait_for(connect(), 2)
            ack = await asyncio.wait_for(wire.request("S", message.encode()), 2)
        except FAILURES as failure:
            wire.close()
            late_failures += step.done()
            if late_failures > 100:
                sys.exit(f"the stream does not come back: {failure!r}")
            continue
        book.check_sequence("S", ack["seq"], message, "an ack")
        acked_at, pause = time.monotonic(), max(pause, time.monotonic() - acked_at)
        if step.done():
            break
    for sequence in book.sequences["S"]:
        _, stored = await asyncio.wait_for(wire.stored("S", {"seq": sequence}), PATIENCE)
        book.check_sequence("S", sequence, stored.decode(), "the stream")
    if book.faults:
        sys.exit("\n".join(book.faults[:10]))
    print(f"{len(book.sequences['S'])} acknowledged, none lost; the longest pause took {pause:.1f} s")


async def main() -> None:
    commands: list[Callable[..., Awaitable[None]]] = [store, fill, subscribe, exchange, login, ledger]
    command = next(it for it in commands if it.__name__ == sys.argv[2])
    await asyncio.wait_for(command(*sys.argv[3:]), None if command is ledger else PATIENCE)


asyncio.run(main())
