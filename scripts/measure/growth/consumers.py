"""What many consumers are charged in 2 GB, and what they take. It fails if one is refused."""

import argparse
import asyncio

from scripts.measure.growth.deployment import (
    MIB,
    call_all,
    consumer,
    deployment,
    parser,
    run,
)

STREAMS = 100


async def main(options: argparse.Namespace) -> list[str]:
    with deployment(options.binary, options.servers, "memory_limit: 2GB") as own:
        wire, count = await own.ready_client(), options.count
        await call_all(wire, (own.stream(f"S{number}") for number in range(STREAMS)))
        before = [server.resident() for server in own.servers]
        streams = ((f"S{number % STREAMS}", number) for number in range(count))
        await call_all(
            wire, (consumer(name, f"device-{it}", filter_subject=f"{name}.device.{it}") for name, it in streams)
        )
        await asyncio.sleep(3)
        for server, empty in zip(own.servers, before, strict=True):
            resident = server.resident()
            charged = server.metric("trunkline_store_asset_bytes")
            peak = int((server.proc / "status").read_text().split("VmHWM:")[1].split()[0]) * 1024
            print(
                f"{server.name}: a consumer is charged {charged / count:,.0f} bytes and takes {(resident - empty) / count:,.0f}; "
                f"{resident / MIB:.0f} MiB resident, and {peak / MIB:.0f} during a scrape of /metrics"
            )
    return []


if __name__ == "__main__":
    arguments = parser(__doc__)
    arguments.add_argument("--count", type=int, default=100_000)
    arguments.add_argument("--servers", type=int, choices=[1, 3], default=1)
    run(main(arguments.parse_args()))
