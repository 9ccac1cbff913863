"""Ends servers with SIGKILL while clients of NATS Streaming publish and subscribe.

One server starts again at once. Of three servers with `replicas: 3`, one stays down until all
clients go on with the other two. Some starts are killed too. The ledger checks that
  - each acknowledged message reaches a plain subscription, a durable, a durable that is often
    closed, and a durable queue group,
  - no client has to register again, and no subscription has to be made again,
  - a durable never gets a message again that it has acknowledged before a confirmed close, and
  - a sequence always has the same message.
The files stay if a check fails. SIGKILL does not lose what the kernel has yet to write.
"""

import contextlib
import random
import sys
import tempfile
import time
from pathlib import Path

from clients import Client, Publisher, Reader

from scripts.shared import kills
from scripts.shared.ledger import Ledger
from scripts.shared.processes import Broker, Failure, wait_until

CLIENTS_STREAM = "$STAN_clients"
CHANNELS = ["a", "b"]
KINDS = ["plain", "durable", "away", "member-1", "member-2"]


def server_in(folder: Path, binary: Path, shards: int, replicas: int, more: str) -> Broker:
    settings = f"""
        listen: "127.0.0.1:-1"
        streaming {{ store: file, dir: store, replicas: {replicas}, store_limits {{ max_msgs: 0 }} }}
        {more}
    """
    command = [str(binary.resolve())]
    if binary.name != "nats-streaming-server":
        command += ["--shards", str(shards), "--placement", "spread"]
    return Broker(command, folder, settings)


class Run:
    def __init__(self, servers: list[Broker]) -> None:
        self.servers = servers
        self.ledger = ledger = Ledger()
        self.publishers = [Publisher(f"{it}-{number}", it, self.ports, ledger) for it in CHANNELS for number in (1, 2)]
        self.readers = [Reader(kind, channel, self.ports, ledger) for channel in CHANNELS for kind in KINDS]
        self.clients: list[Client] = [*self.publishers, *self.readers]

    def ports(self) -> list[int]:
        return [port for server in self.servers if (port := server.port)]

    def await_progress(self) -> None:
        # More than what was on its way.
        for client, goal in [(client, client.progress + 30) for client in self.clients]:

            def has_gone_on(client: Client = client, goal: int = goal) -> bool:
                for server in self.servers:
                    server.check_alive()
                return client.progress >= goal or bool(self.ledger.faults)

            wait_until(has_gone_on, f"{client.name} goes on", 0.02)

    def begin(self) -> None:
        for server in self.servers:
            server.start()
        kills.await_health(self.servers)
        for reader in self.readers:
            reader.start()
        wait_until(lambda: all(it.has_subscribed for it in self.readers), "all have subscribed")
        for publisher in self.publishers:
            publisher.start()
        self.await_progress()

    def kill_one(self) -> None:
        counts, is_cluster = self.ledger.counts, len(self.servers) > 1
        serving = kills.leader_of(CLIENTS_STREAM, self.servers) if is_cluster else None
        victim = serving if serving and random.random() < 0.4 else random.choice(self.servers)
        time.sleep(random.uniform(0, 0.7))
        Reader.calm = None
        kills.kill_soon(victim)
        killed_at = time.monotonic()
        counts["kills"] += 1
        if victim is serving:
            counts["kills of the server that serves"] += 1
        if is_cluster:
            self.await_progress()
        kills.start_again(victim, counts)
        kills.await_health(self.servers)
        self.await_progress()
        Reader.calm = counts["kills"]
        print(f"kill {counts['kills']}: {victim.folder.name}, {time.monotonic() - killed_at:.1f} s", flush=True)

    def finish(self) -> None:
        for publisher in self.publishers:
            publisher.is_publishing = False
        wait_until(lambda: not any(it.open for it in self.publishers), "all messages are acknowledged")
        readers = sorted({(it.reader, it.channel) for it in self.readers})
        with contextlib.suppress(Failure):
            wait_until(lambda: not any(self.ledger.missing(*it) for it in readers), "all messages are delivered", 0.2)
        for reader, channel in readers:
            self.ledger.check_delivered(reader, channel)

    def close(self) -> None:
        for server in self.servers:
            server.kill()


def main() -> int:
    options = kills.option_parser("scripts/soak/streaming-kills", __doc__).parse_args()
    folder = Path(tempfile.mkdtemp(prefix="streaming-kills-"))
    settings = kills.settings_by_name(options.cluster).items()
    run = Run([server_in(folder / name, options.binary, options.shards, len(settings), more) for name, more in settings])
    ledger = run.ledger
    with contextlib.closing(run):
        try:
            run.begin()
            while ledger.counts["kills"] < options.kills and not ledger.faults:
                run.kill_one()
            if not ledger.faults:
                run.finish()
        except (Failure, OSError) as failure:
            ledger.report(str(failure))
    with ledger.lock:
        return kills.report(ledger.counts, ledger.faults, folder)


if __name__ == "__main__":
    sys.exit(main())
