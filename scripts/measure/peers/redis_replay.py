"""Reads a stream of Redis with redis-benchmark, because trunkline-bench only writes one."""

import contextlib
import csv
import re
from collections.abc import Iterator

from bench import STORED
from cost import Cost
from jobs import PAYLOAD_BYTES, Figures, Run
from programs import free_ports, output_of, scratch, started

from scripts.shared.processes import Failure

BATCH = 1000
READS = 3000
FILL = """
for id = 1, ARGV[1] do redis.call('XADD', KEYS[1], id .. '-0', 'm', ARGV[2]) end
return redis.call('XLEN', KEYS[1])
"""


@contextlib.contextmanager
def replay() -> Iterator[Run]:
    [port] = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    address = ["-h", "127.0.0.1", "-p", str(port)]
    with scratch() as folder, started("redis-server", command, folder) as server:

        def ask(*words: str | int) -> str:
            return output_of("redis-cli", ["redis-cli", *address, *words], folder)

        def run() -> Figures:
            ask("CONFIG", "RESETSTAT")
            cost = Cost([server])
            before_ns = cost.processor_ns()
            # Each read begins at a random entry. The second one in the pipeline hides the round trip.
            load = ["--csv", "-c", "1", "-P", "2", "-n", str(READS), "-r", str(STORED - BATCH)]
            read = ["XRANGE", "field", "__rand_int__", "+", "COUNT", str(BATCH)]
            output = output_of("redis-benchmark", ["redis-benchmark", *address, *load, *read], folder)
            spent_ns, messages = cost.processor_ns() - before_ns, READS * BATCH
            sent = re.search(r"total_net_output_bytes:(\d+)", ask("INFO", "stats"))
            if not sent or int(sent[1]) < messages * PAYLOAD_BYTES:
                raise Failure(f"Redis has not sent the bytes of {messages:,} messages:\n{output}")
            reads_per_s = float(next(csv.DictReader(output.splitlines()))["rps"])
            return Figures(messages, reads_per_s * BATCH, spent_ns / messages, cost.memory_bytes())

        server.wait_for_port(port)
        if (length := ask("EVAL", FILL, 1, "field", STORED, "x" * PAYLOAD_BYTES).strip()) != str(STORED):
            raise Failure(f"Redis has not stored {STORED:,} messages: {length}")
        yield run
