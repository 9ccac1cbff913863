"""The loads of `nats bench`, `nats latency` and `nats object`, and the streams that they need."""

from dataclasses import dataclass

from scripts.shared.jetstream import Json

SUBJECT, KEYS = "bench.load", 10_000
# These are the settings with which `nats bench` creates them. The script does that itself, because
# it must know the leader before the clients connect.
LIMITS: Json = {"storage": "file", "discard": "new", "max_bytes": 1 << 30, "allow_direct": True}
STREAM: Json = LIMITS | {"name": "benchstream", "subjects": [SUBJECT], "allow_atomic": True, "allow_batched": True}
BUCKET: Json = LIMITS | {
    "name": "KV_bench",
    "subjects": ["$KV.bench.>"],
    "max_msgs_per_subject": 1,
    "allow_rollup_hdrs": True,
    "deny_delete": True,
}
OBJECTS: Json = LIMITS | {"name": "OBJ_bench", "subjects": ["$O.bench.C.>", "$O.bench.M.>"], "allow_rollup_hdrs": True}
LATENCY, OBJECT_PUT = "latency", "object put"
CONSUMER: Json = {"durable_name": "reader", "ack_policy": "explicit", "max_ack_pending": 500}


@dataclass(frozen=True)
class Case:
    command: str
    arguments: str = ""
    # A case without a stream runs only on one server.
    stream: Json | None = None
    clients: int = 1
    size: int = 128
    # Each client waits for the ack of each message, so the case has a floor.
    waits: bool = False
    # The clients read a stream that is filled before.
    reads: bool = False
    has_consumer: bool = False
    # This command subscribes in a second process.
    receiver: str = ""
    # The messages of a run, if their number does not follow from its time.
    count: int = 0
    # The messages a second, if the client does not send as fast as it can.
    rate: int = 0

    @property
    def is_large(self) -> bool:
        return self.size >= 1024

    @property
    def title(self) -> str:
        if self.receiver == "sub":
            return "`pub` and `sub`"
        if self.command == LATENCY:
            return f"`latency`, {self.rate:,} a second"
        if self.command == OBJECT_PUT:
            return f"`object put`, {self.count * self.size >> 20} MiB"
        clients = "1 client" if self.clients == 1 else f"{self.clients} clients"
        return f"`{self.command}`, " + (f"{self.size >> 10} KiB" if self.is_large else clients)


PUBLISHES = {
    "sync-1": Case("js pub sync", SUBJECT, STREAM, waits=True),
    "sync-8": Case("js pub sync", SUBJECT, STREAM, clients=8, waits=True),
    "sync-64": Case("js pub sync", SUBJECT, STREAM, clients=64, waits=True),
    "kv-put-8": Case("kv put", "--bucket bench", BUCKET, clients=8, waits=True),
    "async": Case("js pub async", SUBJECT, STREAM),
    "async-16k": Case("js pub async", SUBJECT, STREAM, size=16 << 10),
    "object-put": Case(OBJECT_PUT, stream=OBJECTS, size=128 << 10, count=2400),
}
OTHERS = {
    "pub": Case("pub", SUBJECT),
    "pub-sub": Case("pub", SUBJECT, receiver="sub"),
    "request-1": Case("service request", SUBJECT, receiver="service serve"),
    "request-64": Case("service request", SUBJECT, clients=64, receiver="service serve"),
    "atomic": Case("js pub atomic", SUBJECT, STREAM),
    "fast": Case("js pub fast", SUBJECT, STREAM),
    "ordered": Case("js ordered", "", STREAM, reads=True),
    "consume": Case("js consume", "--consumer reader", STREAM, reads=True, has_consumer=True),
    "fetch": Case("js fetch", "--consumer reader", STREAM, reads=True, has_consumer=True),
    "get": Case("js get sync", "", STREAM, reads=True),
    "get-batch": Case("js get batch", "", STREAM, reads=True),
    "kv-get-8": Case("kv get", f"--bucket bench --randomize {KEYS}", BUCKET, clients=8, reads=True),
}
LATENCIES = {f"latency-{rate}k": Case(LATENCY, rate=1000 * rate) for rate in (1, 10, 50, 200)}
CASES = PUBLISHES | OTHERS | LATENCIES
GROUPS = {"table": list(PUBLISHES), "others": list(OTHERS), "latency": list(LATENCIES), "all": list(CASES)}

ROUND_TRIP = Case("js pub sync", SUBJECT, STREAM | {"storage": "memory", "max_bytes": -1})
FILL_STREAM, FILL_BUCKET = CASES["async"], Case("kv put", "--bucket bench", BUCKET, clients=50)
