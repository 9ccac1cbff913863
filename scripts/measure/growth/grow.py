"""Three servers become five and three again, while publishers write to streams of unequal size.

It fails if a server ends more than 20 % from the mean, if a publish gets an error or no answer, or
if an acknowledged message is missing.
"""

import argparse
import asyncio
import collections
import json
import random
import time

from scripts.measure.growth.deployment import (
    ADMIN,
    MIB,
    Deployment,
    call_all,
    deployment,
    flood,
    parser,
    run,
    until,
)
from scripts.shared.processes import NotYet
from scripts.shared.wire import Wire

PUBLISHERS = 8
ANSWER_WITHIN_S = 5
MOVES_WITHIN_S = 1200


class Load:
    """Sends each message once."""

    def __init__(self, streams: list[str]) -> None:
        self.streams, self.is_over = streams, False
        self.acknowledged: list[tuple[str, int, bytes]] = []
        self.errors = collections.Counter[str]()

    async def publish(self, wire: Wire, seed: int) -> None:
        chance = random.Random(seed)
        while not self.is_over:
            stream, payload = chance.choice(self.streams), chance.randbytes(16)
            try:
                answer = await asyncio.wait_for(wire.request(f"{stream}.live", payload), ANSWER_WITHIN_S)
                self.acknowledged.append((stream, answer["seq"], payload))
            except (TimeoutError, NotYet) as error:
                self.errors[str(error).partition(": ")[2] or "no answer"] += 1
            await asyncio.sleep(0.02)

    async def missing(self, wire: Wire) -> int:
        count = 0
        for start in range(0, len(self.acknowledged), 200):
            some = self.acknowledged[start : start + 200]
            found = await asyncio.gather(*(wire.stored(stream, {"seq": sequence}) for stream, sequence, _ in some))
            count += sum(
                stored != (sequence, payload) for stored, (_, sequence, payload) in zip(found, some, strict=True)
            )
        return count


async def await_rest(admin: Wire, what: str) -> None:
    async def rests() -> dict[str, object]:
        await asyncio.sleep(1)
        plan = await admin.api("META.REBALANCE")
        if plan["running"] or "waiting_for" in plan:
            raise NotYet(f"{plan['moving']} streams move")
        return plan

    began = time.monotonic()
    await until(rests, MOVES_WITHIN_S)
    print(f"{what}: {time.monotonic() - began:.0f} s", flush=True)


def uneven(own: Deployment, count: int) -> list[str]:
    """By the pages of the first `count` servers, and not by the plan. The others must be empty."""
    pages = [json.loads(server.page("/jsz?raft=1")) for server in own.servers]
    misses = [f"{page['streams']} streams are left" for page in pages[count:] if page["streams"]]
    for field, unit in [("storage", MIB), ("streams_leader", 1)]:
        values = [page.get(field, 0) for page in pages[:count]]
        mean = sum(values) / count
        widest = max(abs(value - mean) for value in values) / mean
        print(f"  {field}: {[round(value / unit) for value in values]}, within {widest:.0%} of the mean", flush=True)
        misses += [f"{field} is uneven"] if widest > 0.2 and count > own.replicas else []
    return misses


async def main(options: argparse.Namespace) -> list[str]:
    with deployment(options.binary, 3) as own:
        wire, names = await own.ready_client(), [f"S{number}" for number in range(options.streams)]
        await call_all(wire, map(own.stream, names), at_once=16)
        chance = random.Random(1)
        for name in names:
            await flood(wire, [f"{name}.old"] * min(4000, round(20 * chance.paretovariate(1.2))), 1, b"x" * 8192)
        load = Load(names)
        clients = [await own.servers[number % 3].connect() for number in range(PUBLISHERS)]
        publishers = asyncio.gather(*(load.publish(client, seed) for seed, client in enumerate(clients)))

        own.add()
        own.add()
        admin = await own.servers[0].connect(ADMIN)
        while len((await admin.api("META.REBALANCE"))["servers"]) < 5:
            await asyncio.sleep(0.5)
        await admin.api("META.REBALANCE", {"run": True})
        await await_rest(admin, "from three servers to five")
        await asyncio.sleep(2)
        misses = uneven(own, 5)
        for server in own.servers[3:]:
            await admin.api("SERVER.EVACUATE", {"peer": server.name})
            await await_rest(admin, f"the evacuation of {server.name}")
        await asyncio.sleep(2)
        misses += uneven(own, 3)

        load.is_over = True
        await publishers
        missing = await load.missing(wire)
        print(f"{len(load.acknowledged):,} messages acknowledged, {missing} missing, errors: {dict(load.errors)}")
    return misses + ["messages are missing"] * bool(missing) + ["publishers have seen errors"] * bool(load.errors)


if __name__ == "__main__":
    arguments = parser(__doc__)
    arguments.add_argument("--streams", type=int, default=500)
    run(main(arguments.parse_args()))
