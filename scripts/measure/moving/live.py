"""The parts that measure a live migration from nats-server."""

import argparse
import contextlib
import json
import socket
import statistics
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from processes import Server, scratch, started
from streams import amount, prepare
from turns import Figures, compare
from wire import PATIENCE_S, STREAM, Failure, publish

LIMITED_RATE = "10MB"


@contextlib.contextmanager
def migration(options: argparse.Namespace, old: Server, *words: str) -> Iterator[tuple[subprocess.Popen[str], Server]]:
    with scratch() as folder, started(options.trunkline, folder / "store") as new:
        command = [options.trunkline, "migrate", "--json", "--from", old.url, "--to", new.url, *words]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
            try:
                yield run, new
            finally:
                run.terminate()


def await_event(run: subprocess.Popen[str], name: str) -> None:
    assert run.stdout
    line = ""
    for line in run.stdout:
        if json.loads(line)["event"] == name:
            return
    raise Failure(f"the command has ended with {line}")


def migrate_once(options: argparse.Namespace, old: Server) -> Figures:
    with migration(options, old) as (run, new):
        began = time.monotonic()
        await_event(run, "following")
        rate = options.messages / (time.monotonic() - began)
        new.client.expect(options.messages)
        peak = Path(f"/proc/{run.pid}/status").read_text().split("VmHWM:")[1].split()[0]
    old.settle()
    return {"messages a second": rate, "the command's memory at most, MiB": int(peak) / 1024}


def mirror_once(options: argparse.Namespace, old: Server, port: int) -> Figures:
    leaf = f'leafnodes {{ remotes: [{{ url: "nats://127.0.0.1:{port}", compression: off }}] }}'
    with scratch() as folder, started(options.nats_server, folder / "store", "domain: new", leaf) as new:
        # The link must be there before the mirror asks.
        time.sleep(1)
        began, origin = time.monotonic(), {"name": STREAM, "external": {"api": "$JS.old.API"}}
        new.client.request("STREAM.CREATE.MIRROR", {"name": "MIRROR", "mirror": origin})
        while new.client.messages("MIRROR") < options.messages:
            if time.monotonic() > began + PATIENCE_S:
                raise Failure("the mirror does not catch up")
            time.sleep(0.05)
        rate = options.messages / (time.monotonic() - began)
    old.settle()
    return {"messages a second": rate, "the command's memory at most, MiB": 0}


def copies(options: argparse.Namespace) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    hub = f'leafnodes {{ listen: "127.0.0.1:{port}" }}'
    with scratch() as folder, started(options.nats_server, folder / "store", "domain: old", hub) as old:
        prepare(options, old)
        rivals = {"mirror": partial(mirror_once, options, old, port), "migrate": partial(migrate_once, options, old)}
        compare(f"Copying {amount(options)} from nats-server", options.pairs, {**rivals})


def queue(options: argparse.Namespace) -> None:
    with scratch() as folder, started(options.nats_server, folder / "store") as old:
        old.client.create({"retention": "workqueue"})
        old.client.fill(options.messages, options.size)
        title = f"Copying a work queue with {amount(options)}"
        compare(title, options.pairs, {"migrate": partial(migrate_once, options, old)})


def fence_once(options: argparse.Namespace, streams: int) -> Figures:
    names = [f"S{number:03}" for number in range(streams)]
    with scratch() as folder, started(options.nats_server, folder / "store") as old:
        for name in names:
            old.client.request(f"STREAM.CREATE.{name}", {"name": name})
            for consumer in "abcd":
                config = {"durable_name": consumer, "ack_policy": "explicit"}
                old.client.request(f"CONSUMER.CREATE.{name}.{consumer}", {"stream_name": name, "config": config})
            store(old, name)
        with migration(options, old, "--cut-over") as (run, new):
            await_event(run, "fencing")
            began = time.monotonic()
            # It opens last.
            while not store(new, names[-1]):
                time.sleep(0.001)
            return {"milliseconds": 1000 * (time.monotonic() - began)}


def store(server: Server, subject: str) -> bool:
    server.client.socket.sendall(publish(subject, bytes(128)))
    return b'"seq"' in server.client.receive()


def fences(options: argparse.Namespace) -> None:
    rivals = {"1 stream": partial(fence_once, options, 1), "500 streams": partial(fence_once, options, 500)}
    compare("From the fence to the first acknowledgement, with 4 consumers a stream", options.pairs, {**rivals})


def latencies(old: Server) -> Figures:
    """Of some 700 publishes a second into the stream that is copied."""
    times, end = [], time.monotonic() + 2
    while (began := time.monotonic()) < end:
        store(old, "orders.late")
        times.append(1e6 * (time.monotonic() - began))
        time.sleep(0.001)
    return {"p50, µs": statistics.median(times), "p99, µs": statistics.quantiles(times, n=100)[-1]}


def latencies_while_copied(options: argparse.Namespace, old: Server, *words: str) -> Figures:
    with migration(options, old, *words) as (run, new):
        await_event(run, "progress")
        figures = latencies(old)
        if new.client.messages(STREAM) >= options.messages:
            raise Failure("the copy was done before the measurement: give more --messages")
    old.settle()
    return figures


def old_side(options: argparse.Namespace) -> None:
    with scratch() as folder, started(options.nats_server, folder / "store") as old:
        prepare(options, old)
        rivals = {
            "alone": partial(latencies, old),
            f"--rate {LIMITED_RATE}": partial(latencies_while_copied, options, old, "--rate", LIMITED_RATE),
            "without a limit": partial(latencies_while_copied, options, old),
        }
        compare(f"Publishes on nats-server while {amount(options)} are copied", options.pairs, {**rivals})
