"""Loads the brokers whose protocol trunkline-bench speaks.

It starts a fresh server of bench-harness/servers.toml for each run, and verifies each message.
"""

import json
from dataclasses import dataclass

from jobs import MEASURED_S, PAYLOAD_BYTES, WINDOW, Figures, Job
from programs import scratch, started

STORED = 1_000_000
BATCH = 4000
TIMED = ["--duration", f"{MEASURED_S}s", "--warm-up", "500ms"]
LOADS = {
    "pubsub": TIMED,
    "requests": [*TIMED, "--request", "--publishers", "64"],
    "publish": [*TIMED, "--jetstream", "publish"],
    "replay": ["--jetstream", "consume", "--stored", str(STORED), "--batch", str(BATCH)],
}


@dataclass(frozen=True)
class Bench:
    program: str
    trunkline: str

    def run(self, job: Job, server: str, flags: str = "", window: int = WINDOW) -> Figures:
        command = [self.program, "run", "--start", server, "--trunkline", self.trunkline, "--json", "record"]
        command += [*LOADS[job.work], "--size", str(PAYLOAD_BYTES), "--no-latency"]
        if job.work == "publish":
            command += ["--window", str(window)]
        if job.replicas > 1:
            command += ["--replicas", str(job.replicas)]
        if flags:
            command += ["--flags", f"{server}={flags}"]
        with scratch() as folder, started("trunkline-bench", command, folder) as tool:
            try:
                tool.finish()
            finally:
                tool.interrupt()
            record = json.loads((folder / "record").read_text())
            delivered, cost = record["delivered"], record["server_cost"]
            if not delivered["messages"]:
                raise tool.failure("has measured no message")
        cpu_ns = (cost["user_ns"] + cost["system_ns"]) / delivered["messages"]
        return Figures(delivered["messages"], delivered["messages_per_s"], cpu_ns, cost["memory_peak_bytes"])
