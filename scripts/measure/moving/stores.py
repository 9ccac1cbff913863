"""The part that measures `trunkline store import` and `export` beside a copy of the same files."""

import argparse
import os
import shutil
import time
from functools import partial
from pathlib import Path

from processes import bytes_on_disk, files_in, run, scratch, started
from turns import Figures, compare
from wire import BATCH

# What nats-server stores for a message besides its payload, with the subjects of `wire`.
OVERHEAD = 39


def forget_cached_files(folder: Path) -> None:
    for path in files_in(folder):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def convert_once(options: argparse.Namespace, command: list[str], source: Path, target: Path) -> Figures:
    if target.exists():
        shutil.rmtree(target)
    os.sync()
    if options.cold:
        forget_cached_files(source)
    # The peak that the kernel reports for a child of this script would include the script's own.
    usage = target.with_name("usage")
    began = time.monotonic()
    run("time", "--format", "%M %U %S", "--output", usage, *command, source, target)
    run("sync", "--file-system", target)
    took_s = time.monotonic() - began
    peak_kib, user_s, kernel_s = map(float, usage.read_text().split())
    return {
        "MB of the source a second": bytes_on_disk(source) / 1e6 / took_s,
        "CPU, s": user_s + kernel_s,
        "peak memory, MiB": peak_kib / 1024,
    }


def convert(options: argparse.Namespace, verb: str, source: Path, target: Path) -> None:
    """Leaves the converted store in `target`. Both rivals write there, to need less space."""
    ours = [options.trunkline, "store", verb]
    copy = ["cp", "-r", "--reflink=never"]
    # The first run is not counted. It reads the source into the kernel's cache for both rivals.
    convert_once(options, copy, source, target)
    compare(
        f"The {verb} of {bytes_on_disk(source) / 1e9:.2f} GB, in messages of {options.size} B",
        options.pairs,
        {
            "cp and sync": partial(convert_once, options, copy, source, target),
            verb: partial(convert_once, options, ours, source, target),
        },
    )
    if options.pairs % 2 == 0:
        # The copy had the last turn.
        convert_once(options, ours, source, target)


def stores(options: argparse.Namespace) -> None:
    count = (options.store // (options.size + OVERHEAD) // BATCH + 1) * BATCH
    with scratch() as folder:
        theirs, imported, exported = folder / "theirs", folder / "imported", folder / "exported"
        with started(options.nats_server, theirs) as server:
            server.client.create()
            server.client.fill(count, options.size)
        convert(options, "import", theirs, imported)
        shutil.rmtree(theirs)
        convert(options, "export", imported, exported)
        with started(options.nats_server, exported) as server:
            server.client.expect(count)
