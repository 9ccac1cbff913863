"""Lets accounts, streams, consumers, keys, subscriptions and clients come and go for a long time.

It fails if a server's memory, descriptors, files or budgets are higher in the last quarter of the
run than in the second one. Of each quarter, the median counts.

An account that was removed keeps some memory until a restart. So the accounts have 200 names in
turn, and `--account-names` shows what further names cost.
"""

import argparse
import asyncio
import statistics
import time

from scripts.measure.growth.deployment import (
    MIB,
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
from scripts.shared.wire import Wire

# By how much a figure may differ, beside a tenth.
SLACK = {"resident MiB": 2, "descriptors": 8, "files": 16, "index MiB": 0.5, "assets MiB": 0.1}
EACH = 50


def figures(server: Server) -> dict[str, float]:
    return {
        "resident MiB": server.resident() / MIB,
        "descriptors": len(list((server.proc / "fd").iterdir())),
        "files": len(list((server.folder / "store").rglob("*"))),
        "index MiB": server.metric("trunkline_store_index_bytes") / MIB,
        "assets MiB": server.metric("trunkline_store_asset_bytes") / MIB,
    }


async def work(own: Deployment, wire: Wire, stream: str) -> None:
    """The whole life of a work queue."""
    await until(lambda: wire.api(*own.stream(stream, retention="workqueue")))
    await wire.api(*consumer(stream, "W"))
    await flood(wire, [f"{stream}.{number}" for number in range(EACH)], 1)
    jobs = await wire.pull(stream, "W", {"batch": EACH, "expires": 30 * 10**9})
    await asyncio.gather(*(wire.send(job.reply_to) for job in jobs))
    await wire.api(f"STREAM.DELETE.{stream}")


async def churn(own: Deployment, wire: Wire, number: int, account_names: int) -> None:
    """One round. Each name but that of the account is new."""
    names = [f"N{number}x{it}" for it in range(EACH)]
    await call_all(wire, (consumer("LOG", name, filter_subject=f"LOG.{name}") for name in names))
    await flood(wire, [f"LOG.{name}" for name in names], 20, b"x" * 500)
    await flood(wire, [f"KEYS.{name}" for name in names], 2)
    await call_all(wire, ((f"CONSUMER.DELETE.LOG.{name}", {}) for name in names))
    await work(own, wire, f"Q{number}")

    server = own.servers[number % len(own.servers)]
    for name in names:
        client = await server.connect()
        client.write(f"SUB {name}.> 1\r\nSUB {name} {name} 2\r\n".encode())
        await client.send(f"nobody.{name}")
        client.close()
    if account_names:
        account = f"A{number % account_names}"
        for each in own.servers:
            each.reload([account])
        tenant = await server.connect({"user": account, "pass": "p"})
        await work(own, tenant, "Q")
        tenant.close()


async def main(options: argparse.Namespace) -> list[str]:
    with deployment(options.binary, options.servers, "memory_limit: 256MB\nmax_closed_clients: 100") as own:
        wire, began = await own.ready_client(), time.monotonic()
        await wire.api(*own.stream("LOG", max_bytes=16 * MIB))
        await wire.api(*own.stream("KEYS", max_msgs_per_subject=1, max_age=10 * 10**9))
        samples: list[list[dict[str, float]]] = []
        while time.monotonic() < began + 60 * options.minutes:
            await churn(own, wire, len(samples), options.account_names)
            samples.append([figures(server) for server in own.servers])
            await asyncio.sleep(0.2)

    misses, quarter = [], len(samples) // 4
    print(f"{len(samples)} rounds; the median of each quarter:")
    for place, server in enumerate(own.servers):
        for name, slack in SLACK.items():
            parts = [samples[it * quarter : (it + 1) * quarter] for it in range(4)]
            medians = [statistics.median(sample[place][name] for sample in part) for part in parts]
            print(f"  {server.name} {name}: {', '.join(f'{it:.1f}' for it in medians)}")
            misses += [f"{name} of {server.name} rises"] if medians[3] > 1.1 * medians[1] + slack else []
    return misses


if __name__ == "__main__":
    arguments = parser(__doc__)
    arguments.add_argument("--minutes", type=float, default=30)
    arguments.add_argument("--servers", type=int, choices=[1, 3], default=3)
    arguments.add_argument("--account-names", type=int, default=200, help="0: no reloads")
    run(main(arguments.parse_args()))
