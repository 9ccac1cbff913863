"""The costs of a stream with many devices in 256 MB, at one million messages and at many more.

A cost is the server's processor time, and the least of three tries. It fails if one grows by more
than half, or if a message is missing.
"""

import argparse
import asyncio
import json
import random
from collections.abc import Awaitable, Callable

from scripts.measure.growth.deployment import (
    MIB,
    Deployment,
    call_all,
    consumer,
    deployment,
    flood,
    parser,
    run,
)
from scripts.shared.processes import Failure
from scripts.shared.wire import Wire

SUBJECTS = [f"D.{number}" for number in range(50_000)]
TRIES = 3
# Rounds over all subjects that one measurement adds.
PUBLISH_ROUNDS = 4
READ = 16


async def costs(own: Deployment, wire: Wire) -> dict[str, float]:
    chance = random.Random(1)

    async def publish() -> int:
        await flood(wire, SUBJECTS, PUBLISH_ROUNDS)
        return PUBLISH_ROUNDS * len(SUBJECTS)

    async def get() -> int:
        await call_all(wire, (("STREAM.MSG.GET.D", {"last_by_subj": it}) for it in chance.sample(SUBJECTS, 2000)))
        return 2000

    async def read() -> int:
        """The last messages of a device, from its first one of these on."""
        state = (await wire.api("STREAM.INFO.D"))["state"]
        start = {"deliver_policy": "by_start_sequence", "opt_start_seq": state["last_seq"] - READ * len(SUBJECTS) + 1}
        for subject in chance.sample(SUBJECTS, 50):
            await wire.api(*consumer("D", "R", filter_subject=subject, ack_policy="none", mem_storage=True, **start))
            found = await wire.pull("D", "R", {"batch": READ, "expires": 30 * 10**9})
            if found[-1].status:
                raise Failure(f"{subject} has {len(found) - 1} of {READ} messages")
            await wire.api("CONSUMER.DELETE.D.R")
        return 50 * READ

    async def cost(work: Callable[[], Awaitable[int]]) -> float:
        before = own.seconds()
        count = await work()
        return (own.seconds() - before) / count * 1e6

    works = {"a publish": publish, "a get of a subject's last message": get, "a message of a filtered read": read}
    return {name: min([await cost(work) for _ in range(TRIES)]) for name, work in works.items()}


async def main(options: argparse.Namespace) -> list[str]:
    columns, rounds = [], 0
    with deployment(options.binary, 1, "memory_limit: 256MB") as own:
        wire, server = await own.ready_client(), own.servers[0]
        await wire.api(*own.stream("D", max_msgs_per_subject=options.per_subject))
        for millions in (1, options.millions):
            wanted = millions * 10**6 // len(SUBJECTS)
            await flood(wire, SUBJECTS, wanted - rounds)
            await asyncio.sleep(2)
            columns.append(await costs(own, wire))
            rounds = wanted + TRIES * PUBLISH_ROUNDS
            kept = min(rounds, options.per_subject) if options.per_subject > 0 else rounds
            if (state := (await wire.api("STREAM.INFO.D"))["state"])["messages"] != kept * len(SUBJECTS):
                raise Failure(f"{kept * len(SUBJECTS)} messages should be there: {json.dumps(state)[:300]}")
            index = server.metric("trunkline_store_index_bytes")
            print(
                f"{millions} million: {server.resident() / MIB:.0f} MiB resident, {index / MIB:.1f} MiB of index",
                flush=True,
            )
    small, large = columns
    for name, before in small.items():
        print(f"{name}: {before:.2f} and {large[name]:.2f} µs, {large[name] / before:.2f} times")
    return [f"{name} grows by more than half" for name, before in small.items() if large[name] > 1.5 * before]


if __name__ == "__main__":
    arguments = parser(__doc__)
    arguments.add_argument("--millions", type=int, default=100)
    arguments.add_argument("--per-subject", type=int, default=-1, help="max_msgs_per_subject")
    run(main(arguments.parse_args()))
