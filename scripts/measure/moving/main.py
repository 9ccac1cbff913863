"""What it costs to move data in and out of Trunkline, and to compress or encrypt it.

  copies   backup, restore and the catch-up of a new mirror, beside nats-server
  publish  a compressed and two encrypted streams, beside a plain one
  stores   `store import` and `store export`, beside `cp -r` and `sync`
  beside   the latency of core messages, with and without backups
  live     a live migration, beside a mirror between two nats-servers
  queue    the same for a work queue, alone
  fence    the time from its fence to the first acknowledgement on Trunkline
  old      the latency of the old side's publishes while it is copied
  archive  publishing with the continuous archive on SeaweedFS, beside publishing without it
  loss     the seconds of messages that the archive lacks after a kill
  writes   the requests of 1,000 quiet streams on three servers, and of idle ones
  restore  `archive restore`, beside a download of the same objects

Rivals take turns. Each figure is a median with its range, followed by the median and range of the
rounds' ratios to the first rival. docs/internals/measuring.md has the method.

Needs `nats` and GNU `time` in the PATH. Files lie below TMPDIR, which must hold twice --store.
"""

import argparse
import os
import signal
import sys

import archiving
import live
import stores
import streams
from wire import BATCH, Failure, batches

PARTS = {
    "copies": streams.copies,
    "publish": streams.publish,
    "stores": stores.stores,
    "beside": streams.beside,
    "live": live.copies,
    "queue": live.queue,
    "fence": live.fences,
    "old": live.old_side,
    "archive": archiving.publishing,
    "loss": archiving.loss,
    "writes": archiving.writes,
    "restore": archiving.restore,
}


def positive(text: str) -> int:
    factor = {"k": 10**3, "m": 10**6, "g": 10**9}.get(text[-1:].lower())
    count = int(text[:-1]) * factor if factor else int(text)
    if count <= 0:
        raise argparse.ArgumentTypeError("must be above 0")
    return count


def whole_batches(text: str) -> int:
    if (count := positive(text)) % BATCH:
        raise argparse.ArgumentTypeError(f"must be a multiple of {BATCH}, such as 500k or 2M")
    return count


def parts(text: str) -> list[str]:
    names = text.split(",")
    if not set(names) <= set(PARTS):
        raise argparse.ArgumentTypeError(f"must be some of {','.join(PARTS)}")
    return names


def program(name: str) -> str:
    """A server runs in its own directory, so a path must be absolute."""
    return os.path.abspath(name) if "/" in name else name


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="scripts/moving-data", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("trunkline", type=program, help="the program, such as target/release/trunkline")
    parser.add_argument("--nats-server", type=program, default="nats-server", help="its program")
    parser.add_argument("--bench", type=program, default="trunkline-bench", help="its program")
    parser.add_argument("--parts", type=parts, default=list(PARTS), help="names with commas: all")
    parser.add_argument("--pairs", type=positive, default=5, help="rounds: 5")
    parser.add_argument("--size", type=positive, default=256, help="bytes of a payload: 256")
    parser.add_argument("--messages", type=whole_batches, default="500k", help="in a stream: 500k")
    parser.add_argument("--store", type=positive, default="1G", help="stores, restore: its bytes, 1G")
    parser.add_argument("--cold", action="store_true", help="stores: read without the kernel's cache")
    parser.add_argument("--rate", default="20k", help="beside, archive: messages a second, 20k")
    parser.add_argument("--duration", default="2s", help="beside: the time of a run, 2s")
    options = parser.parse_args()
    # An exit stops the servers and removes their files.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    # The payloads are made before any clock runs.
    batches(options.size)
    try:
        for name in options.parts:
            PARTS[name](options)
    except (Failure, OSError) as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main()
