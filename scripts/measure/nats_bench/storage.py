"""The disks on which the servers store, the time of their flush, and their rate."""

import contextlib
import mmap
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from scripts.shared.disks import Disk
from scripts.shared.processes import Failure, wait_until

SLOW_FLUSH_S = 0.002
DISKS = {
    "here": "the disk of TMPDIR",
    "ext4": "ext4 with a journal, on a loop device for each server",
    "xfs": "XFS, on a loop device for each server",
    "slow": f"ext4 with a journal, on a device for each server whose flush takes {SLOW_FLUSH_S * 1000:.0f} ms",
}
DISK_MIB = 8192
BLOCK_BYTES, PROBE_BLOCKS, PROBE_S = 4096, 64, 0.1
LARGE_BYTES, LARGE_WRITES = 1 << 20, 64


@contextlib.contextmanager
def slow_image(folder: Path) -> Iterator[Path]:
    folder.mkdir()
    # Only Debian's Python finds Debian's modules.
    command = ["/usr/bin/python3", "-B", str(Path(__file__).with_name("slow_file.py")), str(folder), str(SLOW_FLUSH_S)]
    # Ctrl-C must not end the process before the file system in its image is unmounted.
    with subprocess.Popen(command, stdout=sys.stderr, start_new_session=True) as process:
        try:
            wait_until(lambda: folder.is_mount() or process.poll() is not None, "FUSE is mounted")
            if process.poll() is not None:
                raise Failure("the slow disk needs FUSE")
            yield folder / "image"
        finally:
            subprocess.run(["umount", "--quiet", "--lazy", folder], check=False)
            process.kill()


@contextlib.contextmanager
def mounted(kind: str, folder: Path) -> Iterator[Path]:
    """Creates `folder`, on one of `DISKS`."""
    folder.mkdir()
    with contextlib.ExitStack() as stack:
        if kind == "slow":
            image = stack.enter_context(slow_image(folder.with_suffix(".fuse")))
            stack.callback(Disk(folder, DISK_MIB, "ext4", image).close)
        elif kind != "here":
            stack.callback(Disk(folder, DISK_MIB, kind).close)
        yield folder


def measure_flush_s(folder: Path) -> float:
    """The mean time of the cheapest durable write, which overwrites one block and bypasses the cache."""
    probe = os.open(folder / "probe", os.O_CREAT | os.O_WRONLY | os.O_DIRECT | os.O_DSYNC, 0o600)
    try:
        # A mapping is aligned, as a direct write requires.
        with mmap.mmap(-1, BLOCK_BYTES) as block:
            block.write(os.urandom(BLOCK_BYTES))
            os.pwritev(probe, [block] * PROBE_BLOCKS, 0)
            os.fsync(probe)
            began, writes = time.monotonic(), 0
            while not writes or time.monotonic() - began < PROBE_S:
                os.pwrite(probe, block, writes % PROBE_BLOCKS * BLOCK_BYTES)
                writes += 1
            return (time.monotonic() - began) / writes
    finally:
        os.close(probe)


def measure_bytes_a_second(folder: Path) -> float:
    """The rate of large durable writes into allocated space, which bypass the cache."""
    path = folder / "large-probe"
    probe = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_DIRECT | os.O_DSYNC, 0o600)
    try:
        os.posix_fallocate(probe, 0, LARGE_BYTES * LARGE_WRITES)
        with mmap.mmap(-1, LARGE_BYTES) as block:
            block.write(os.urandom(LARGE_BYTES))
            began = time.monotonic()
            for number in range(LARGE_WRITES):
                os.pwrite(probe, block, number * LARGE_BYTES)
            return LARGE_BYTES * LARGE_WRITES / (time.monotonic() - began)
    finally:
        os.close(probe)
        path.unlink()
