"""Runs the load generator against both servers, and saves its charts in the given folder."""

import contextlib
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import picture

from scripts.shared import kills
from scripts.shared.processes import Broker, Failure, free_port

SERVERS = ("trunkline", "nats-server")
# Each server's sweep ends near its saturation rate on two cores.
SWEEP_RATES = {"trunkline": "50k,250k,500k,1M,2M,3M,4M,5M", "nats-server": "50k,250k,500k,750k,1M,1250k,1500k"}
FAILOVER_RUN_S, KILL_AFTER_S = 25, 9


def bench(*arguments: str | Path) -> list[str]:
    return ["trunkline-bench", *map(str, arguments)]


def latency_chart(work: Path) -> str:
    """Plots the latency of core messages against their rate."""
    records = [work / f"{server}.json" for server in SERVERS]
    for server, record in zip(SERVERS, records, strict=True):
        load = ["one-to-one-128", "--start", server, "--rates", SWEEP_RATES[server], "--duration", "5s"]
        subprocess.run(bench("sweep", *load, "--json", record), check=True)
    subprocess.run(bench("report", *records, "--html", work / "sweep.html"), check=True)
    return picture.extract((work / "sweep.html").read_text(), "Latency against throughput")


def stream_leader(cluster: list[Broker]) -> Broker:
    leader = kills.leader_of(None, cluster)
    if not leader:
        raise Failure("the load generator's stream has no leader")
    return leader


def failover_chart(server: str, work: Path) -> str:
    """Plots the acks per second of a replicated stream whose leader is killed."""
    page = work / f"failover-{server}.html"
    with contextlib.ExitStack() as stack:
        cluster = []
        for name, settings in kills.settings_by_name(is_cluster=True).items():
            (work / server).mkdir(exist_ok=True)
            settings += f'\nlisten: "127.0.0.1:{free_port()}"\njetstream {{ store_dir: store }}\n'
            cluster.append(Broker([server], work / server / name, settings))
            stack.callback(cluster[-1].kill)
            cluster[-1].start()
        kills.await_health(cluster)
        urls = ",".join(f"127.0.0.1:{it.port}" for it in cluster)
        load = f"stream-publish-window --replicas 3 --rate 20k --duration {FAILOVER_RUN_S}s --timeout 1s"
        command = bench("run", *load.split(), "-s", urls, "--max-errors", "50%", "--html", page)
        with subprocess.Popen(command) as generator:
            time.sleep(KILL_AFTER_S)
            stream_leader(cluster).kill()
        if generator.returncode:
            raise Failure(f"the failover of {server} did not pass verification")
    return picture.extract(page.read_text(), "Messages per second over time")


def main(folder: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="charts-") as work:
        charts = {f"failover-{server}": failover_chart(server, Path(work)) for server in SERVERS}
        charts["latency"] = latency_chart(Path(work))
    for name, svg in charts.items():
        (folder / f"performance-{name}.svg").write_text(svg)


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]))
    except (Failure, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"draw-charts: {error}")
