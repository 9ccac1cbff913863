"""The cost of each usual operation beside N and 10 N of each kind of object.

A cost is the processor time of all servers, less what they use when idle, and the least of three
tries. It prints each cell whose cost grows more than twice as much as its answer does.
"""

import argparse
import asyncio
import functools
import itertools
import time
from collections.abc import Awaitable, Callable

from scripts.measure.growth.deployment import (
    Deployment,
    Server,
    call_all,
    consumer,
    deployment,
    flood,
    parser,
    run,
    until,
)
from scripts.shared.wire import Reply, Wire

PAGES = [
    "/varz",
    "/connz",
    "/subsz",
    "/routez",
    "/accountz",
    "/accstatz",
    "/healthz",
    "/jsz",
    "/jsz?consumers=1",
    "/metrics",
]
# Smaller growth is noise.
SLACK_US = 40.0
TRY_S = 0.1

# An operation returns the bytes of its answer.
Operation = Callable[[], Awaitable[int]]


async def add_objects(kind: str, new: range, own: Deployment, wire: Wire) -> None:
    """Those that belong to a stream are in the stream `P` of the operations."""
    idle = {"filter_subject": "P.idle"}
    if kind == "messages":
        await flood(wire, [f"P.old.{number % 100}" for number in range(new.start, new.start + 1000)], len(new) // 1000)
    elif kind == "subjects":
        await flood(wire, [f"P.old.{number}" for number in new], 1)
    elif kind == "deletions":
        last = (await wire.api("STREAM.INFO.P"))["state"]["last_seq"]
        await flood(wire, ["P.old"] * 2 * len(new), 1)
        await call_all(
            wire, (("STREAM.MSG.DELETE.P", {"seq": last + 2 * it + 1, "no_erase": True}) for it in range(len(new)))
        )
    elif kind == "streams":
        await call_all(wire, (own.stream(f"S{number}") for number in new), at_once=16)
    elif kind == "pull-consumers":
        await call_all(wire, (consumer("P", f"C{number}", **idle) for number in new))
    elif kind == "push-consumers":
        await call_all(wire, (consumer("P", f"C{it}", deliver_subject=f"away.{it}", **idle) for it in new))
    elif kind == "watchers":
        fields = {"durable_name": "", "ack_policy": "none", "mem_storage": True, "num_replicas": 1, **idle}
        wire.write("".join(f"SUB watch.{it} w{it}\r\n" for it in new).encode())
        await call_all(wire, (consumer("P", f"C{it}", deliver_subject=f"watch.{it}", **fields) for it in new))
    elif kind == "subscriptions":
        wire.write("".join(f"SUB other.{it} s{it}\r\n" for it in new).encode())
    else:
        for server in own.servers:
            server.reload(f"A{number}" for number in range(new.stop))
    await wire.api("STREAM.INFO.P")


# N of each kind.
KINDS = {
    "messages": 200_000,
    "subjects": 20_000,
    "deletions": 3_000,
    "streams": 100,
    "pull-consumers": 1_000,
    "push-consumers": 1_000,
    "watchers": 1_000,
    "subscriptions": 10_000,
    "accounts": 100,
}


def operations(own: Deployment, server: Server, wire: Wire) -> dict[str, Operation]:
    numbers, fetched = itertools.count(), list[Reply]()

    async def ask(subject: str, body: bytes = b"") -> int:
        return len(str(await wire.request(subject, body)))

    async def fetch() -> int:
        await ask("P.job")
        fetched.extend(await wire.pull("P", "WORKER", {"batch": 1, "expires": 5 * 10**9}))
        return 1

    async def ack() -> int:
        if not fetched:
            raise StopAsyncIteration
        await wire.send(fetched.pop().reply_to)
        return 1

    async def subscribe() -> int:
        wire.greeted.clear()
        wire.write(b"SUB brief.%d brief\r\nUNSUB brief\r\nPING\r\n" % next(numbers))
        await wire.greeted.wait()
        return 1

    async def connect() -> int:
        (await server.connect()).close()
        return 1

    async def create(request: tuple[str, dict[str, object]]) -> int:
        await wire.api(*request)
        return await ask(f"$JS.API.{request[0].replace('CREATE', 'DELETE')}")

    async def page(path: str) -> int:
        return len(server.page(path))

    calls = [
        "INFO",
        "STREAM.INFO.P",
        "CONSUMER.INFO.P.WORKER",
        "STREAM.NAMES",
        "STREAM.LIST",
        "CONSUMER.NAMES.P",
        "CONSUMER.LIST.P",
    ]
    return {
        "publish": lambda: ask("P.new"),
        "get": lambda: ask("$JS.API.STREAM.MSG.GET.P", b'{"last_by_subj":"P.first"}'),
        "publish and fetch": fetch,
        "ack": ack,
        "SUB and UNSUB": subscribe,
        "connect": connect,
        "create and delete a stream": lambda: create(own.stream("BRIEF")),
        "create and delete a consumer": lambda: create(consumer("P", "BRIEF", deliver_policy="new")),
        **{call: functools.partial(ask, f"$JS.API.{call}") for call in calls},
        **{path: functools.partial(page, path) for path in PAGES},
    }


async def cost(own: Deployment, operation: Operation, idle: float, count_max: int) -> tuple[float, int]:
    """Microseconds, and the bytes of the answer."""
    tries, size = [], 1
    for _ in range(3):
        began, before, count = time.monotonic(), own.seconds(), 0
        try:
            while count == 0 or (count < count_max and time.monotonic() < began + TRY_S):
                size, count = await operation(), count + 1
        except StopAsyncIteration:
            pass
        used = own.seconds() - before - idle * (time.monotonic() - began)
        tries += [max(used, 0) / count * 1e6] if count else []
    return min(tries), size


async def column(own: Deployment, wire: Wire) -> dict[tuple[str, str], tuple[float, int]]:
    async def leader() -> str:
        return str((await until(lambda: wire.api("STREAM.INFO.P"))).get("cluster", {}).get("leader"))

    async def fail_over() -> int:
        before = await leader()
        await until(lambda: wire.api("STREAM.LEADER.STEPDOWN.P"))
        while await leader() == before:
            await asyncio.sleep(0.05)
        return len(await until(lambda: wire.request("P.new", b"")))

    await asyncio.sleep(3)
    before = own.seconds()
    await asyncio.sleep(2)
    idle = (own.seconds() - before) / 2
    cells = {("all", "an idle second"): (idle * 1e6, 1)}
    roles = {"single": own.servers[0]}
    if own.replicas > 1:
        name = await leader()
        roles = {"leader" if server.name == name else "follower": server for server in own.servers}
    for role, server in roles.items():
        client = await server.connect()
        for name, operation in operations(own, server, client).items():
            cells[role, name] = await cost(own, operation, idle, 200)
        client.close()
    if own.replicas > 1:
        cells["all", "a change of leader"] = await cost(own, fail_over, idle, 1)
    return cells


async def main(options: argparse.Namespace) -> list[str]:
    for size, kind in itertools.product(options.servers, options.kinds):
        with deployment(options.binary, size, jetstream="max_cache: 2MB") as own:
            wire, few = await own.ready_client(), KINDS[kind]
            await wire.api(*own.stream("P"))
            await wire.api(*consumer("P", "WORKER", filter_subject="P.job", max_ack_pending=-1, ack_wait=3600 * 10**9))
            await wire.request("P.first", b"")
            await add_objects(kind, range(few), own, wire)
            small = await column(own, wire)
            await add_objects(kind, range(few, 10 * few), own, wire)
            large = await column(own, wire)
        print(f"{few:,} and {10 * few:,} {kind}, on {size} server(s): {len(small)} cells", flush=True)
        for (role, name), (before, before_bytes) in small.items():
            after, after_bytes = large[role, name]
            growth = max(1, after_bytes / before_bytes)
            if options.all or after > 2 * growth * before + SLACK_US:
                print(
                    f"  {name} ({role}): {before:,.0f} and {after:,.0f} µs, the answer {growth:.1f} times", flush=True
                )
    return []


if __name__ == "__main__":
    arguments = parser(__doc__)
    arguments.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    arguments.add_argument("--servers", nargs="+", type=int, choices=[1, 3], default=[1, 3])
    arguments.add_argument("--all", action="store_true", help="print all cells")
    run(main(arguments.parse_args()))
