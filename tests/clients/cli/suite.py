"""The `nats` command line against a server binary: it must print what it prints for nats-server.

Usage: suite.py SERVER_BINARY [server flags...]

Both servers get the same configuration and the same commands in the same order, so that most
numbers are the same too. What varies from run to run is replaced by a word (`VARIES`). What differs
on purpose is left out, each with its reason (`DIFFERS`). Expects `nats` and `nats-server` in the
PATH; `tests/clients/run.sh` puts them there. Prints `ok` or `FAIL` per command and a total; exits 1
if anything failed.
"""

import difflib
import glob
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from typing import Any
import urllib.request
from concurrent.futures import ThreadPoolExecutor

COMMAND_SECONDS_MAX = 30
WAIT_SECONDS_MAX = 10

CONFIGURATION = """
server_name: one
system_account: SYS
jetstream { store_dir: store, max_memory_store: 1GB, max_file_store: 10GB }
accounts {
  SYS { users: [ { user: sys, password: sys } ] }
  APP { jetstream: enabled, users: [ { user: app, password: app } ] }
}
"""

# What is not the same in two runs on one server, and what stands for it when the outputs are
# compared.
VARIES = [
    (r"\b\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(\.\d+)?\b|\b\d\d:\d\d:\d\d\b", "TIME"),
    (r"\b[A-Z2-7]{56}\b", "KEY"),
    (r"\b[\d,]+(\.\d+)?(ns|us|µs|ms|s|m)\b", "DURATION"),
    (r"\bconnect_time=[\d.]+|\brtt=[\d.]+", "DURATION"),
    (r"max: [\d.]+ min: [\d.]+ avg: [\d.]+", "DURATIONS"),
    (r"[\d,]+ msgs/sec ~ [\d.]+ \w+/sec|message rates .*|(Msgs|Band)/Sec: .*", "RATE"),
    # The request for this figure may be in it or not.
    (r"(?<=Messages: )[\d,]+(?= in)", "COUNT"),
    (r"(127\.0\.0\.1):\d+", r"\1:PORT"),
    (r"(NATS-RPLY)-\d+", r"\1-N"),
    # Tables are as wide as their contents.
    (r"[─╭╮├┤╰╯┬┼┴]+", "─"),
    # The command line changes some blanks at random, so that no program reads its differences.
    (r"[ \u00a0]+", " "),
    (r"((?:Memory:|│) )[\d.]+ MiB", r"\1MEMORY"),
    (r"(MEMORY │|CPU Cores: \d+) [\d.]+", r"\1 CPU"),
    # The last requests to JetStream's API may be in it or not.
    (r"(?<=0 B │ 0 B │ )\d+(?= │ 0 │ │ │)", "COUNT"),
    # With Trunkline the number of shards.
    (r"(?<=GOMAXPROCS: )\d+", "COUNT"),
]

# What differs on purpose, what stands for it, and why. (A pattern must also match what nats-server
# prints.)
DIFFERS = [
    (r"(?<=Git Commit:).*|(?<=Go Version:).*", "", "this server is not built from that commit, nor with Go"),
    (r"(?<=cid:)\d+|(?<=Client ID: )\d+|(?<=^│ )\d+(?= │ NATS CLI)", "CID", "clients inside nats-server have numbers too"),
    (
        r"(?<=Subscriptions: )\d+|(?<=│ yes │ \d │ )\d+|(?<=^│ │ 0 │ 1 │ │ 1 │ \d │ )\d+",
        "COUNT",
        "nats-server counts its own subscriptions to `$SYS` subjects",
    ),
    (r"(?<=Always sync writes to disk: ).*", "", "what is acknowledged is on the disk"),
    (r"(?<=Cluster Message Compression: ).*", "", "there are no clusters yet"),
    (r"(?<=^│ SYS ).*", "", "the answers of `$SYS`, which this row counts, are shorter"),
]


class Failure(Exception):
    """A server or a command did something else than promised."""


class Side:
    """One server, and the commands that talk to it."""

    def __init__(self, command, folder, settings=CONFIGURATION):
        self.command, self.folder = command, folder
        os.mkdir(folder)
        configuration = os.path.join(folder, "server.conf")
        with open(configuration, "w") as file:
            file.write(settings)
        where = ["-a", "127.0.0.1", "-p", "-1", "-m", "-1", "--ports_file_dir", folder, "-c", configuration]
        self.log = open(os.path.join(folder, "log"), "w+")
        self.process = subprocess.Popen(
            [*command, *where], cwd=folder, stdin=subprocess.DEVNULL, stdout=self.log, stderr=self.log
        )
        self.started = []
        ports = eventually("the server writes its ports file", self.ports)
        self.port = ports["nats"][0].rsplit(":", 1)[1]
        self.monitor = ports["monitoring"][0]

    def ports(self):
        if self.process.poll() is not None:
            raise Failure(f"the server ended at its start: {self.log_tail()}")
        for path in glob.glob(os.path.join(self.folder, "*.ports")):
            with open(path) as file:
                text = file.read()
            # The file may be there and not yet be written.
            return json.loads(text) if text.endswith("}") else None
        return None

    def url(self, user):
        return f"nats://{user}:{user}@127.0.0.1:{self.port}"

    def log_tail(self):
        self.log.seek(0)
        return self.log.read()[-800:].strip()

    def start(self, user, *arguments):
        """Starts a command that goes on beside others."""
        # A folder of its own: contexts that the user of this machine has chosen must not matter.
        surroundings = {"PATH": os.environ["PATH"], "HOME": self.folder, "XDG_CONFIG_HOME": self.folder}
        surroundings["NATS_URL"] = self.url(user)
        process = subprocess.Popen(
            ["nats", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=surroundings,
            text=True,
        )
        self.started.append(process)
        return process

    def run(self, user, *arguments):
        return finish(self.start(user, *arguments))

    def app(self, *arguments):
        return self.run("app", *arguments)

    def system(self, *arguments):
        return self.run("sys", *arguments)

    def wait_for_interest(self, subject, count=1):
        """Waits until so many clients have subscribed: the command line says so before it is so."""

        def is_there():
            lists = [connection.get("subscriptions_list", []) for connection in self.connections()]
            return sum(subject in subjects for subjects in lists) >= count

        eventually(f"{count} clients subscribe to {subject}", is_there)

    def wait_until_alone(self):
        """Waits until the server has noticed that the clients of earlier commands are gone."""
        eventually("all clients are gone", lambda: not self.connections())

    def connections(self):
        with urllib.request.urlopen(f"{self.monitor}/connz?subs=1") as page:
            return json.load(page)["connections"]

    def end_commands(self):
        """Ends what a command that failed has left."""
        for process in self.started:
            process.kill()
            process.wait()
        self.started.clear()

    def close(self):
        self.end_commands()
        self.process.kill()
        self.process.wait()
        self.log.close()


def eventually(what, holds):
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not (found := holds()):
        if time.monotonic() > deadline:
            raise Failure(f"not within {WAIT_SECONDS_MAX} s: {what}")
        time.sleep(0.01)
    return found


def output_of(process):
    try:
        output, _ = process.communicate(timeout=COMMAND_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        output, _ = process.communicate()
        raise Failure(f"{' '.join(process.args)} did not end by itself; it printed:\n{output}") from None
    return output + "\n"


def finish(process):
    """What a command prints that must succeed: two commands that fail alike would show nothing."""
    output = output_of(process)
    if process.returncode != 0:
        raise Failure(f"{' '.join(process.args)} ended with status {process.returncode}:\n{output}")
    return output


def interrupt(process):
    process.send_signal(signal.SIGINT)
    return output_of(process)


def pub_sub(side):
    subscriber = side.start("app", "sub", "news.>", "--count=3")
    side.wait_for_interest("news.>")
    told = side.app("pub", "news.first", "body", "-H", "Colour:blue")
    told += side.app("pub", "news.more", "no. {{Count}}", "--count=2")
    return told + finish(subscriber)


def request_reply(side):
    responder = side.start("app", "reply", "help", "you said {{.Request}}")
    side.wait_for_interest("help")
    told = side.app("request", "help", "hello")
    told += side.app("request", "nobody.home", "hello")
    return told + interrupt(responder)


def bench(side):
    few = ["bench.subject", "--msgs=1000", "--no-progress"]
    subscriber = side.start("app", "bench", "sub", "--clients=2", *few)
    side.wait_for_interest("bench.subject", 2)
    published = side.app("bench", "pub", "--size=100", *few)
    lines = finish(subscriber).splitlines()
    # Both clients start at once, and their lines come in any order.
    starts = [index for index, line in enumerate(lines) if re.search(r"\[\d\] Starting", line)]
    in_order = sorted((lines[index] for index in starts), key=lambda line: line.split("[")[1])
    for index, line in zip(starts, in_order):
        lines[index] = line
    return published + "\n".join(lines)


def latency(side):
    # It counts in whole seconds.
    return side.app("latency", "--server-b", side.url("app"), "--duration=1s", "--rate=50")


def server_info(side):
    return side.system("server", "info")


def server_ping(side):
    return side.system("server", "ping", "1")


def server_list(side):
    return side.system("server", "list", "1")


def server_check(side):
    return side.app("server", "check", "connection") + side.app("rtt")


def reports(side):
    """Of clients with different numbers of subscriptions, because that is what the rows are sorted by."""
    clients = [side.start("app", "sub", *subjects) for subjects in (["one"], ["one", "two"])]
    side.wait_for_interest("one", 2)
    told = side.app("pub", "one", "for both") + side.app("pub", "two", "for one of them")
    told += side.system("server", "report", "connections", "--account=APP")
    told += side.system("server", "report", "accounts")
    return told + "".join(interrupt(client) for client in clients)


def account_info(side):
    return side.app("account", "info") + side.system("account", "info")


def trace(side):
    clients = [side.start("app", *command) for command in (["reply", "help", "yes"], ["sub", "*"])]
    side.wait_for_interest("help")
    side.wait_for_interest("*")
    # nats-server tells the receivers in any order.
    told = sorted(side.app("trace", "help").splitlines(), key=lambda line: re.sub(r"\d+", "", line))
    return "\n".join(told) + "\n" + "".join(interrupt(client) for client in clients)


def streams(side):
    told = side.app("stream", "add", "ORDERS", "--subjects=orders.>", "--defaults")
    told += side.app("pub", "orders.a", "hello", "--count=3", "--jetstream")
    told += side.app("stream", "edit", "ORDERS", "--max-msgs=10", "--force")
    told += side.app("stream", "get", "ORDERS", "2")
    told += side.app("stream", "rmm", "ORDERS", "2", "--force")
    for command in ("info", "state", "subjects"):
        told += side.app("stream", command, "ORDERS")
    told += side.app("stream", "ls") + side.app("stream", "report")
    return told + side.app("server", "check", "stream", "--stream=ORDERS") + side.app("account", "info")


def consumers(side):
    told = side.app("consumer", "add", "ORDERS", "worker", "--pull", "--defaults")
    told += side.app("consumer", "add", "ORDERS", "pusher", "--target=my.inbox", "--defaults")
    told += side.app("consumer", "next", "ORDERS", "worker", "--count=2")
    told += side.app("consumer", "info", "ORDERS", "worker")
    told += side.app("consumer", "ls", "ORDERS") + side.app("consumer", "report", "ORDERS")
    told += side.app("consumer", "rm", "ORDERS", "pusher", "--force")
    told += side.app("stream", "purge", "ORDERS", "--force")
    return told + side.app("stream", "rm", "ORDERS", "--force")


def key_value(side):
    told = side.app("kv", "add", "CONF", "--history=5")
    for words in (["put", "blue"], ["update", "red", "1"], ["get"], ["history"], ["del", "--force"], ["purge", "--force"]):
        told += side.app("kv", words[0], "CONF", "colour", *words[1:])
    told += side.app("kv", "create", "CONF", "size", "2") + side.app("kv", "ls", "CONF")
    return told + side.app("kv", "ls") + side.app("kv", "status", "CONF") + side.app("kv", "del", "CONF", "--force")


def object_store(side):
    told = side.app("object", "add", "FILES")
    here = os.path.join(side.folder, "server.conf")
    told += side.app("object", "put", "FILES", here, "--name=conf", "--force", "--no-progress")
    told += side.app("object", "ls", "FILES") + side.app("object", "info", "FILES", "conf")
    there = os.path.join(side.folder, "copy")
    side.app("object", "get", "FILES", "conf", f"--output={there}", "--force", "--no-progress")
    with open(there) as copy:
        told += copy.read()
    told += side.app("object", "rm", "FILES", "conf", "--force") + side.app("object", "ls")
    return told + side.app("object", "rm", "FILES", "--force")


def jetstream_report(side):
    return side.app("server", "check", "jetstream") + side.system("server", "report", "jetstream")


def status_of(side: Side, request: str) -> Any:
    return json.loads(side.app("request", f"$JS.API.{request}", '{"trunkline": true}', "--raw"))["trunkline"]


def order_by_key(side):
    side.app("stream", "add", "KEYED", "--subjects=keyed.>", "--defaults")
    setting = "trunkline.order_by=keyed.*.>"
    side.app("consumer", "add", "KEYED", "workers", "--pull", "--wait=1h", "--defaults", "--metadata", setting)
    for key, body in [("a", "a1"), ("a", "a2"), ("b", "b1"), ("b", "b2")]:
        side.app("pub", f"keyed.{key}.x", body, "--jetstream")
    take = ["consumer", "next", "KEYED", "workers", "--raw"]
    bodies = (side.app(*take, "--no-ack") + side.app(*take, "--count=2")).split()
    if bodies != ["a1", "b1", "b2"]:
        raise Failure(f"the messages are {bodies}")
    # The command line sends back the metadata that the server has added.
    side.app("consumer", "edit", "KEYED", "workers", "--description=changed", "--force")
    status = status_of(side, "CONSUMER.INFO.KEYED.workers")
    if (status["order_by"]["pattern"], status["num_deferred"]) != ("keyed.*.>", 1):
        raise Failure(f"the status is {status}")
    side.app("stream", "rm", "KEYED", "--force")


def consistent_reads(single):
    """A bucket on three further servers of the same program."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
    routes = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    urls = json.dumps([f"nats://{route}" for route in routes])
    sides = []

    def attempt(*arguments):
        process = sides[0].start("app", *arguments)
        output = output_of(process)
        return process.returncode == 0, output

    try:
        for index, listener in enumerate(listeners):
            settings = CONFIGURATION.replace("server_name: one", f"server_name: s{index}")
            settings += f'cluster {{ name: C, listen: "{routes[index]}", routes: {urls} }}\n'
            listener.close()
            sides.append(Side(single.command, os.path.join(single.folder, f"s{index}"), settings))
        creation = ["kv", "add", "flags", "--replicas", "3", "--metadata", "trunkline.consistent_reads=true"]
        eventually("the cluster creates the bucket", lambda: attempt(*creation)[0])
        if not status_of(sides[1], "STREAM.INFO.KV_flags")["consistent_reads"]:
            raise Failure("the stream's status does not confirm the setting")
        for writer, reader in [(1, 2), (2, 0)]:
            sides[writer].app("kv", "put", "flags", "mode", f"value-{writer}")
            if (seen := sides[reader].app("kv", "get", "flags", "mode", "--raw").strip()) != f"value-{writer}":
                raise Failure(f"a get has {seen!r} after the put of value-{writer}")
        for side in sides[1:]:
            side.process.kill()
            side.process.wait()
        has_worked, output = attempt("kv", "get", "flags", "mode", "--raw")
        if has_worked or "not found" in output.lower():
            raise Failure(f"a get without a majority prints {output!r}")
    finally:
        for side in sides:
            side.close()


# These use what nats-server does not have, so they check their output themselves.
def a_healthy_cluster_passes_all_checks(side):
    with socket.create_server(("127.0.0.1", 0)) as free:
        seed = free.getsockname()[1]
    members = []
    try:
        for number in range(3):
            cluster = f'name: C, listen: "127.0.0.1:{-1 if number else seed}", routes: ["nats://127.0.0.1:{seed}"]'
            settings = CONFIGURATION.replace("name: one", f"name: n{number}") + f"cluster {{ {cluster} }}"
            members.append(Side(side.command, f"{side.folder}-{number}", settings))
        one = members[0]

        def fault_of(user, command):
            process = one.start(user, *command.split())
            output = process.communicate(timeout=3 * COMMAND_SECONDS_MAX)
            return f"nats {command}: {output}" if process.returncode else ""

        meta = "server check meta --expect 3 --lag-critical 10 --seen-critical 5s"
        eventually("the cluster has formed", lambda: not fault_of("sys", meta))
        one.app("kv", "add", "b", "--replicas", "3")
        one.app("kv", "put", "b", "k", "v")
        one.app("consumer", "add", "KV_b", "c", "--pull", "--defaults")
        time.sleep(6)  # The checks count a replica that is silent for five seconds as a fault.
        archive = os.path.join(one.folder, "audit.zip")
        for user, command in [
            ("app", "server check jetstream"),
            ("app", "server check connection --connect-warn 9s --connect-critical 9s --rtt-warn 9s"),
            ("app", "server check stream --stream KV_b --peer-expect 3 --peer-seen-critical 5s"),
            ("app", "server check consumer --stream KV_b --consumer c"),
            ("app", "server check message --stream KV_b --subject $KV.b.k --content v"),
            ("app", "server check kv --bucket b --key k"),
            ("app", "server check request --subject $JS.API.INFO"),
            ("sys", "server check server --name n0 --js-required"),
            ("sys", meta),
            ("sys", f"audit gather --output {archive}"),
            ("sys", f"audit analyze {archive} --save {archive}.json"),
        ]:
            if fault := fault_of(user, command):
                raise Failure(fault)
        with open(f"{archive}.json") as file:
            failed = [it for it in json.load(file)["checks"] if it["outcome_string"] == "FAIL"]
        if failed:
            raise Failure(f"nats audit: {failed}")
    finally:
        for member in members:
            member.close()


ONLY_TRUNKLINE = [a_healthy_cluster_passes_all_checks, order_by_key, consistent_reads]

# The numbers of messages and bytes are compared as long as the servers have sent nothing of their
# own, and as long as nothing was traced: nats-server also counts messages that it only traces.
COMMANDS = [
    pub_sub,
    request_reply,
    bench,
    latency,
    server_info,
    server_ping,
    server_list,
    server_check,
    reports,
    account_info,
    streams,
    consumers,
    key_value,
    object_store,
    jetstream_report,
    trace,
]


class Comparison:
    """What both servers made the commands print, and which exceptions were needed."""

    def __init__(self):
        self.needed = set()

    def normalised(self, text):
        for pattern, word in VARIES:
            text = re.sub(pattern, word, text)
        excepted = []
        for pattern, word, _ in DIFFERS:
            excepted.append(re.findall(pattern, text, re.MULTILINE))
            text = re.sub(pattern, word, text, flags=re.MULTILINE)
        return [line.strip() for line in text.splitlines() if line.strip()], excepted

    def difference(self, ours, theirs):
        """Nothing when they are the same."""
        ours, our_exceptions = self.normalised(ours)
        theirs, their_exceptions = self.normalised(theirs)
        for (pattern, _, _), our, their in zip(DIFFERS, our_exceptions, their_exceptions):
            if our != their:
                self.needed.add(pattern)
        return "\n".join(difflib.unified_diff(theirs, ours, "nats-server", "this server", lineterm="", n=1))

    def not_needed(self):
        return [why for pattern, _, why in DIFFERS if pattern not in self.needed]


def main(command):
    comparison = Comparison()
    own = [] if os.path.basename(command[0]) == "nats-server" else ONLY_TRUNKLINE
    failed = 0

    def report(name, started, reason):
        nonlocal failed
        failed += bool(reason)
        took = f"{time.monotonic() - started:.2f} s"
        print(f"FAIL cli     {name} ({took}): {reason}" if reason else f"ok   cli     {name} ({took})", flush=True)

    with tempfile.TemporaryDirectory(prefix="trunkline-clients-") as folder, ThreadPoolExecutor() as threads:
        sides = []
        try:
            for name, server in [("ours", command), ("theirs", ["nats-server"])]:
                sides.append(Side(server, os.path.join(folder, name)))
            for use in COMMANDS:
                started = time.monotonic()
                try:
                    for side in sides:
                        side.wait_until_alone()
                    reason = comparison.difference(*threads.map(use, sides))
                except Failure as failure:
                    reason = str(failure)
                for side in sides:
                    side.end_commands()
                report(use.__name__, started, reason)
            for use in own:
                started, reason = time.monotonic(), ""
                try:
                    use(sides[0])
                except Failure as failure:
                    reason = str(failure)
                report(use.__name__, started, reason)
        finally:
            for side in sides:
                side.close()
    total = len(COMMANDS) + len(own)
    if os.path.basename(command[0]) != "nats-server":
        total += 1
        report("exceptions_are_needed", time.monotonic(), "; ".join(comparison.not_needed()))
    print(f"cli: {total - failed} passed, {failed} failed", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1:]))
