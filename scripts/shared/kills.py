"""What the scripts that kill servers have in common: their flags, servers and report."""

import argparse
import contextlib
import http.client
import json
import random
import re
import shutil
import time
from collections import Counter
from pathlib import Path

from scripts.shared.processes import Broker, free_port, wait_until


def option_parser(program: str, description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=program, description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=Path)
    parser.add_argument("--cluster", action="store_true", help="three servers")
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--shards", type=int, default=2)
    return parser


def settings_by_name(is_cluster: bool) -> dict[str, str]:
    """For one server or three: the name, the monitor and the routes."""
    ports: set[int] = set()
    while len(ports) < (3 if is_cluster else 1):
        ports.add(free_port())
    routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in ports)
    settings = {}
    for number, port in enumerate(ports, 1):
        cluster = f'cluster {{ name: kills, listen: "127.0.0.1:{port}", routes: [{routes}] }}' if is_cluster else ""
        settings[f"n{number}"] = f'server_name: n{number}\nhttp: "127.0.0.1:-1"\n{cluster}'
    return settings


def page(server: Broker, path: str) -> bytes | None:
    server.check_alive()
    if found := re.search(r"http monitor on 127\.0\.0\.1:(\d+)", server.log()):
        monitor = http.client.HTTPConnection("127.0.0.1", int(found[1]), timeout=10)
        with contextlib.closing(monitor), contextlib.suppress(OSError):
            monitor.request("GET", path)
            response = monitor.getresponse()
            return response.read() if response.status == 200 else None
    return None


def await_health(servers: list[Broker]) -> None:
    wait_until(lambda: all(page(server, "/healthz") for server in servers), "all servers are healthy", 0.1)


def leader_of(name: str | None, servers: list[Broker]) -> Broker | None:
    """The server that leads the named stream or, without a name, any stream."""
    accounts = json.loads(page(servers[0], "/jsz?streams=true") or "{}").get("account_details", [])
    streams = [stream for account in accounts for stream in account.get("stream_detail", [])]
    leaders = [stream.get("cluster", {}).get("leader") for stream in streams if name in (None, stream["name"])]
    return next((server for server in servers if server.folder.name in leaders), None)


def kill_soon(victim: Broker) -> None:
    time.sleep(random.uniform(0, 0.3))
    victim.check_alive()
    victim.kill()


def start_again(victim: Broker, counts: Counter[str]) -> None:
    """Sometimes kills a first start."""
    if random.random() < 0.15:
        victim.launch()
        kill_soon(victim)
        counts["more kills during a start"] += 1
    victim.start()


def report(counts: Counter[str], faults: list[str], folder: Path) -> int:
    """Gives the exit code. Removes the folder if there is no fault."""
    print(", ".join(f"{count} {what}" for what, count in counts.items()))
    for fault in faults[:20]:
        print(f"FAIL {fault}")
    if faults:
        print(f"{len(faults)} faults. The logs and stores are in {folder}.")
        return 1
    shutil.rmtree(folder)
    print("no faults")
    return 0
