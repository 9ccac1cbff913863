"""The parts that measure the continuous archive, with encryption, on SeaweedFS on loopback."""

import argparse
import contextlib
import http.client
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from processes import Server, run, scratch, started
from streams import costs
from turns import Figures, compare
from wire import BATCH, PATIENCE_S, STREAM, Failure, publish

MONTH_S = 30 * 24 * 3600
QUIET_STREAMS = 1000


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def wait_until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        with contextlib.suppress(Failure):
            if holds():
                return
        time.sleep(0.2)
    raise Failure("a server or the archive does not get ready")


class Bucket:
    def __init__(self, trunkline: str, folder: Path, port: int) -> None:
        self.trunkline, self.config, self.endpoint = trunkline, folder / "conf", f"http://127.0.0.1:{port}"
        self.prefix = 0

    def new_archive(self, interval_s: int) -> str:
        """The block for a server. The commands use it from now on."""
        self.prefix += 1
        place = f'url: "s3://backups/{self.prefix}", endpoint: "{self.endpoint}"'
        block = f'archive {{ {place}, key: secret, interval: "{interval_s}s" }}'
        self.config.write_text(f"jetstream {{ {block} }}")
        return block

    def command(self, *words: str | Path) -> list[str | Path]:
        return [self.trunkline, *words, "-c", self.config]


@contextlib.contextmanager
def seaweed(options: argparse.Namespace) -> Iterator[Bucket]:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(AWS_ACCESS_KEY_ID="bench", AWS_SECRET_ACCESS_KEY="bench-secret")
    script, port = Path(__file__).parents[2] / "ci/s3-server", free_port()
    run(script)
    with (
        scratch() as folder,
        subprocess.Popen([script, "seaweedfs", folder, str(port)], stderr=subprocess.DEVNULL) as process,
    ):
        try:
            bucket = Bucket(options.trunkline, folder, port)
            bucket.new_archive(1)
            wait_until(lambda: run(*bucket.command("doctor")))
            yield bucket
        finally:
            process.kill()


def await_point(server: Server, stream: str = STREAM) -> None:
    def is_archived() -> bool:
        info = server.client.request(f"STREAM.INFO.{stream}", {"trunkline": True})
        return bool(info["trunkline"].get("archived", {}).get("seq") == info["state"]["last_seq"])

    wait_until(is_archived)


def store_at_rate(server: Server, subjects: list[str], rate: float) -> None:
    began = time.monotonic()
    for count, subject in enumerate(subjects):
        time.sleep(max(0, began + count / rate - time.monotonic()))
        server.client.socket.sendall(publish(subject, random.randbytes(1024)))
        if not json.loads(server.client.receive() or "{}").get("seq"):
            raise Failure(f"a message to {subject} was not stored")


def publish_once(options: argparse.Namespace, bucket: Bucket | None) -> Figures:
    with scratch() as store, started(options.trunkline, store, bucket.new_archive(1) if bucket else "") as server:
        load = ["--jetstream", "publish", "--window", "1000", "--rate", options.rate, "--size", str(options.size)]
        server.settle()
        spent_s = server.processor_s()
        result = run(options.bench, "run", "--server", server.url, *load, "--duration", "8s", "--json", "-")
        steady = {
            f"{options.rate} a second: CPU, s": server.processor_s() - spent_s,
            f"{options.rate} a second: p99, µs": json.loads(result)["latency"]["corrected"]["p99_ns"] / 1000,
        }
        server.client.create()
        server.settle()
        spent_s = server.processor_s()
        took_s, _ = server.measure(partial(server.client.fill, options.messages, options.size))
        if bucket:
            await_point(server)
        return steady | costs("full speed", options.messages, (took_s, server.processor_s() - spent_s))


def publishing(options: argparse.Namespace) -> None:
    with seaweed(options) as bucket:
        rivals = {"without": partial(publish_once, options, None), "archive": partial(publish_once, options, bucket)}
        compare(f"Publishing messages of {options.size} B, with an interval of 1 s", options.pairs, {**rivals})


def loss(options: argparse.Namespace) -> None:
    def once() -> Figures:
        rate = 200
        count = random.randrange(3 * rate, 4 * rate)
        with scratch() as store, started(options.trunkline, store, bucket.new_archive(1)) as server:
            server.client.create()
            await_point(server)
            store_at_rate(server, ["orders.new"] * count, rate)
            os.kill(server.pid, signal.SIGKILL)
        *_, row, _verdict = run(*bucket.command("archive", "list")).splitlines()
        return {"lost, s": (count - int(row.split()[-1])) / rate}

    with seaweed(options) as bucket:
        compare("A kill at a random moment, with an interval of 1 s", 2 * options.pairs, {"archive": once})


def paid_requests(monitors: list[int]) -> int:
    total = 0
    for port in monitors:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", "/metrics")
            page = connection.getresponse().read().decode()
        total += sum(map(int, re.findall(r'trunkline_archive_requests_total\{.*kind="(?:PUT|LIST)".* (\d+)', page)))
    return total


def writes(options: argparse.Namespace) -> None:
    routes, monitors = [free_port() for _ in range(3)], [free_port() for _ in range(3)]
    urls, names = [f"nats://127.0.0.1:{port}" for port in routes], [f"S{at}" for at in range(QUIET_STREAMS)]
    with seaweed(options) as bucket, scratch() as folder, contextlib.ExitStack() as stack:
        block = bucket.new_archive(10)
        for route, monitor in zip(routes, monitors, strict=True):
            cluster = f'cluster {{ name: C, listen: "127.0.0.1:{route}", routes: {urls} }}'
            more = f'server_name: s{route}\nhttp: "127.0.0.1:{monitor}"\n{cluster}'
            server = stack.enter_context(started(options.trunkline, folder / str(route), block, more))
        for name in names:
            wait_until(partial(server.client.request, f"STREAM.CREATE.{name}", {"name": name, "num_replicas": 3}))
        # The first two points of a stream are manifests.
        for _ in range(2):
            store_at_rate(server, names, 1000)
            for name in names:
                await_point(server, name)
        before = paid_requests(monitors)
        store_at_rate(server, names, QUIET_STREAMS / 60)
        quiet = paid_requests(monitors) - before
        time.sleep(15)
        before = paid_requests(monitors)
        time.sleep(30)
        idle = paid_requests(monitors) - before
    print(f"{QUIET_STREAMS} streams with three replicas, and one message a minute each")
    print(f"  PUTs and LISTs in a minute: {quiet}, which is {quiet * MONTH_S // 60:,} in 30 days")
    print(f"  in half a minute without messages: {idle}\n", flush=True)


def timed(command: list[str | Path], target: Path, stream_bytes: int) -> Figures:
    shutil.rmtree(target, ignore_errors=True)
    os.sync()
    usage, began = target.with_name("usage"), time.monotonic()
    run("time", "--format", "%M %U %S", "--output", usage, *command)
    peak_kib, user_s, kernel_s = map(float, usage.read_text().split())
    rate = stream_bytes / 1e6 / (time.monotonic() - began)
    return {"MB of payloads a second": rate, "CPU, s": user_s + kernel_s, "peak memory, MiB": peak_kib / 1024}


def restore(options: argparse.Namespace) -> None:
    for total in (options.store // 10, options.store):
        count = total // options.size // BATCH * BATCH
        with seaweed(options) as bucket, scratch() as folder:
            store = folder / "store"
            with started(options.trunkline, store, bucket.new_archive(1)) as server:
                server.client.create()
                server.client.fill(count, options.size)
                await_point(server)
            login = "access_key_id=bench,secret_access_key=bench-secret"
            remote = f":s3,provider=SeaweedFS,{login},endpoint='{bucket.endpoint}':backups/{bucket.prefix}"
            rivals = {
                "download": partial(timed, ["rclone", "--config", os.devnull, "cat", "--discard", remote], store, total),
                "restore": partial(timed, bucket.command("archive", "restore", store), store, total),
            }
            compare(f"Restoring {count:,} messages of {options.size} B", options.pairs, {**rivals})
