"""The parts that measure a running server: copies of a stream, publishing, and core messages."""

import argparse
import json
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from processes import Server, bytes_on_disk, run, scratch, started
from turns import Figures, compare
from wire import PATIENCE_S, STREAM, Failure, Json

KEY = 'key: "a key that only this benchmark uses"'


def brands(options: argparse.Namespace) -> dict[str, str]:
    return {"nats-server": options.nats_server, "trunkline": options.trunkline}


def amount(options: argparse.Namespace) -> str:
    return f"{options.messages:,} messages of {options.size} B"


def costs(name: str, count: int, seconds: tuple[float, float]) -> Figures:
    took_s, processor_s = seconds
    return {
        f"{name}: messages a second": count / took_s,
        f"{name}: CPU for each, ns": processor_s / count * 1e9,
    }


def prepare(options: argparse.Namespace, server: Server) -> None:
    server.client.create()
    server.client.fill(options.messages, options.size)
    server.settle()


def mirror(server: Server, count: int) -> None:
    config = {"name": "MIRROR", "storage": "file", "mirror": {"name": STREAM}}
    server.client.request("STREAM.CREATE.MIRROR", config)
    deadline = time.monotonic() + PATIENCE_S
    while (copied := server.client.messages("MIRROR")) < count:
        if time.monotonic() > deadline:
            raise Failure(f"the mirror has only {copied} of {count} messages")
        time.sleep(0.02)


def copy_once(options: argparse.Namespace, binary: str) -> Figures:
    count = options.messages
    with scratch() as folder, started(binary, folder / "store") as server:
        prepare(options, server)
        archive = folder / "archive"
        figures = costs("backup", count, server.measure(partial(server.back_up, archive)))
        figures["backup: bytes for each"] = bytes_on_disk(archive) / count
        server.client.request(f"STREAM.DELETE.{STREAM}")
        server.settle()
        restore = partial(server.nats, "stream", "restore", "--no-progress", archive)
        figures |= costs("restore", count, server.measure(restore))
        server.client.expect(count)
        figures |= costs("mirror", count, server.measure(partial(mirror, server, count)))
        server.client.expect(count, "MIRROR")
        return figures


def copies(options: argparse.Namespace) -> None:
    rivals = {name: partial(copy_once, options, binary) for name, binary in brands(options).items()}
    compare(f"Backup, restore and a new mirror of {amount(options)}", options.pairs, {**rivals})


def publish_once(options: argparse.Namespace, stream: Json, jetstream: str) -> Figures:
    count = options.messages
    with scratch() as store:
        with started(options.trunkline, store, jetstream) as server:
            server.client.create(stream)
            server.settle()
            seconds = server.measure(partial(server.client.fill, count, options.size))
            server.client.expect(count)
        return costs("publish", count, seconds) | {"bytes on disk for each": bytes_on_disk(store) / count}


def publish(options: argparse.Namespace) -> None:
    compare(
        f"Publishing {amount(options)} to Trunkline",
        options.pairs,
        {
            "plain": partial(publish_once, options, {}, ""),
            "s2": partial(publish_once, options, {"compression": "s2"}, ""),
            "aes": partial(publish_once, options, {}, f"{KEY}\ncipher: aes"),
            "chachapoly": partial(publish_once, options, {}, f"{KEY}\ncipher: chachapoly"),
        },
    )


def latencies(options: argparse.Namespace, server: Server) -> Figures:
    load = ["--rate", options.rate, "--size", "128", "--duration", options.duration, "--warm-up", "400ms"]
    result = json.loads(run(options.bench, "run", "--server", server.url, *load, "--json", "-"))
    corrected = result["latency"]["corrected"]
    return {f"{rank}, µs": corrected[f"{rank}_ns"] / 1000 for rank in ("p50", "p99")}


def latencies_beside_backups(options: argparse.Namespace, server: Server, archive: Path) -> Figures:
    is_over = threading.Event()

    def back_up_until_over() -> None:
        while not is_over.is_set():
            server.back_up(archive)
            shutil.rmtree(archive)

    with ThreadPoolExecutor(1) as pool:
        backups = pool.submit(back_up_until_over)
        try:
            figures = latencies(options, server)
        finally:
            is_over.set()
        backups.result()
    server.settle()
    return figures


def beside(options: argparse.Namespace) -> None:
    for name, binary in brands(options).items():
        with scratch() as folder, started(binary, folder / "store") as server:
            prepare(options, server)
            compare(
                f"{options.rate} core messages a second on {name}, beside backups of {amount(options)}",
                options.pairs,
                {
                    "alone": partial(latencies, options, server),
                    "beside backups": partial(latencies_beside_backups, options, server, folder / "archive"),
                },
            )
