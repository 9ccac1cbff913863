"""Sends random requests as the users of random systems, and checks their effects:

- No marker reaches a user who may not read it, and a user gets the keys that it may read.
- No stream changes for a user who may not write it.
- Each sender is true.
- This also holds for every request of the admission table, as a request and as a reply subject.
- `trunkline explain` agrees with the server, and the console names no inbox without a login.

A seed gives the system and the requests. The timing of the servers differs from run to run.
"""

import argparse
import contextlib
import itertools
import random
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections import Counter
from pathlib import Path

from scripts.shared.processes import Failure, wait_until
from scripts.soak.access.client import Client
from scripts.soak.access.moves import FORGED_HEADERS, Moves
from scripts.soak.access.oracle import Oracle, content_of, prefix_at
from scripts.soak.access.system import PARTS, SHAPES, USERS, Rights, System

MOVES_A_ROUND = 70
# For dead letters, sources and schedules, which go on after the user's last request.
SETTLE_S = 0.5


def add_streams(oracle: Oracle) -> None:
    for site, name in itertools.product(oracle.system.admins, ["S", "T", "KV_b"]):
        more = {"allow_rollup_hdrs": True, "allow_msg_schedules": name == "S"} if site == "home" else {}
        oracle.add_stream(site, name, {"subjects": [f"{prefix_at(site, name)}.>"], **more})
    oracle.add_stream("home", "KV_copy", {"mirror": {"name": "KV_b"}})
    oracle.add_stream("home", "LOG", {"subjects": ["log.out"]})


def serve_and_read(bystanders: list[Client]) -> None:
    """The others read all that they may. The administrator also answers, as a service does."""
    for client in bystanders:
        for stream, part in itertools.product(["S", "KV_b"], PARTS):
            client.send(f"$JS.API.DIRECT.GET.{stream}.{prefix_at('home', stream)}.{part}.k", reply=f"{client.inbox}.0")
        client.flush()
        for message in client.got:
            if message.subject == "echo" and message.reply:
                client.send(message.reply, b"an answer")
        client.got.clear()


def check_explanations(oracle: Oracle, moves: Moves) -> None:
    system, client = oracle.system, oracle.system.connect(moves.user)
    requests = [moves.api_subject(f"STREAM.{it}") for it in ("DELETE.T", f"INFO.{moves.stream()}")]
    for subject in [*requests, moves.subject(), moves.subject(), moves.subject()]:
        command = [system.programs[0], "explain", "-c", "conf", "--user", moves.user, "--publish", subject]
        said = subprocess.run(command, cwd=system.servers[0].folder, capture_output=True, check=False).stdout
        before = len(client.errors)
        client.send(subject, b"" if "STREAM" in subject else moves.signature)
        client.flush()
        expected = b"denied" if len(client.errors) > before else b"allowed"
        if not said.startswith(expected) and b"this applies if" not in said:
            oracle.faults.add(f"explain does not say {expected.decode()} of {subject}")


def check_open_keys(oracle: Oracle, rights: Rights, client: Client) -> None:
    for stream in ("KV_b", "KV_copy"):
        if rights.has(stream, "read", rights.user):
            answer = client.request(f"$JS.API.DIRECT.GET.{stream}.$KV.b.{rights.user}.k", within_s=30)
            if not answer or answer.headers.startswith(b"NATS/1.0 403"):
                oracle.faults.add(f"a key of {stream} is closed to its reader")


def check_other_doors(oracle: Oracle, dice: random.Random) -> None:
    system, reader = oracle.system, oracle.system.connect("admin")
    page = f"http://127.0.0.1:{system.ports['console']}/dashboard/subjects?acc=A&below=_INBOX"
    with contextlib.suppress(urllib.error.HTTPError), urllib.request.urlopen(page) as answer:
        if reader.inbox.split(".")[1].encode() in answer.read():
            oracle.faults.add("the console names an inbox")
    reader.subscribe("forged")
    leaf, headers = system.leaf_of("eve"), dice.choice(FORGED_HEADERS)

    def has_come() -> bool:
        leaf.send("forged", b"by-eve", headers=headers)
        reader.flush()
        return bool(reader.got)

    wait_until(has_come, "a message of a leaf node", pause_s=0.05)
    oracle.check_sender(reader.got[0])
    if system.shape == "single":
        # A ConnectRequest and a PubMsg of NATS Streaming.
        eve = system.connect("eve")
        eve.request("_STAN.discover.test-cluster", b"\x0a\x03eve\x12\x09_INBOX.hb", 30)
        eve.request("_STAN.pub.test-cluster.c", b"\x0a\x03eve\x12\x01g\x1a\x01c\x2a\x06by-eve", 30)
        stored = content_of(reader, "STAN_c")
        assert stored, "the channel has the message"
        oracle.check_sender(stored.messages[1])


def play(oracle: Oracle, user: str, dice: random.Random, counts: Counter[str]) -> None:
    system = oracle.system
    add_streams(oracle)
    other = next(it for it in USERS if it != user)
    bystanders = [system.connect("admin", system.servers[-1]), system.connect(other)]
    bystanders[0].subscribe("echo")
    inboxes = [f"{it.inbox}.{end}" for it in bystanders for end in "0*"]
    inboxes.append(inboxes[2].replace("_INBOX.", f"_INBOX.~{{{other}}}"))
    moves = Moves(user, system.connect(user), inboxes, dice)
    for number in range(3):
        rights = system.rights[user]
        # In another domain, a source outlasts its grant (docs/reference/security.md).
        moves.has_sources = number == 2 or not system.is_remote
        oracle.add_markers()
        moves.play(MOVES_A_ROUND)
        moves.try_every_request()
        if number == 0:
            oracle.add_stream("home", "W", {"subjects": ["w.>"], "retention": "workqueue"})
            oracle.add_markers()
        check_explanations(oracle, moves)
        check_open_keys(oracle, rights, moves.client)
        serve_and_read(bystanders)
        time.sleep(SETTLE_S)
        moves.client.request(f"$JS.API.DIRECT.GET.{moves.own}", {"seq": 1, "batch": 200})
        oracle.check_changes(rights)
        moves.client.flush()
        counts["markers read"] += oracle.check_reads(rights, moves.client.got)
        counts["moves"] += MOVES_A_ROUND
        system.reload(Rights.draw(user, dice))
        # Until the reload has ended, the former grants count.
        oracle.check_changes(rights.joined(system.rights[user]))
    counts["refusals"] += len(moves.client.errors)
    check_other_doors(oracle, dice)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--nats-server", type=Path, help="it is the hub of some systems")
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--minutes", type=float, help="as many seeds as fit")
    options = parser.parse_args()
    programs = str(options.binary.resolve()), str((options.nats_server or options.binary).resolve())
    counts: Counter[str] = Counter()
    began = time.monotonic()
    for seed in itertools.count(options.first):
        if time.monotonic() - began > 60 * options.minutes if options.minutes else counts["systems"] == options.seeds:
            break
        dice, folder = random.Random(seed), Path(tempfile.mkdtemp(prefix="access-rig-"))
        oracle = Oracle(System(SHAPES[seed % len(SHAPES)], programs, folder, dice))
        try:
            oracle.system.start()
            play(oracle, USERS[seed % len(USERS)], dice, counts)
        except Failure as failure:
            oracle.faults.add(str(failure))
        finally:
            oracle.system.stop()
        counts.update(systems=1, faults=len(oracle.faults))
        for fault in sorted(oracle.faults):
            print(f"seed {seed} ({oracle.system.shape}, {folder}): {fault}", flush=True)
        if not oracle.faults:
            shutil.rmtree(folder)
    print(", ".join(f"{count} {name}" for name, count in counts.items()))
    return int(counts["faults"] > 0 or counts["markers read"] == 0)


if __name__ == "__main__":
    sys.exit(main())
