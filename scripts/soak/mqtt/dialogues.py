"""Plays the dialogue of each seed on a new Trunkline and a new Mosquitto.

After each step, each client must have seen the same on both: answers with their reason codes,
"session present", and messages with their flags and properties.
"""

import argparse
import contextlib
import re
import sys
import tempfile
from collections import Counter
from pathlib import Path

import brokers
from differences import ACCEPTED, AVOIDED, difference
from player import WITNESS, Player
from speaker import Seen
from steps import CLIENTS, Step, dialogue

from scripts.shared.processes import Failure

SHARDS = (1, 2, 4)


def play(binary: Path, shards: int, steps: list[Step], counts: Counter[str]) -> tuple[int, str] | None:
    """The number of the first step with a difference, and that difference."""
    with tempfile.TemporaryDirectory(prefix="mqtt-dialogues-") as folder, contextlib.ExitStack() as stack:
        both = brokers.trunkline(binary, Path(folder, "Trunkline"), shards), brokers.mosquitto(Path(folder, "Mosquitto"))
        players = []
        for broker in both:
            stack.callback(broker.kill)
            broker.start()
            players.append(stack.enter_context(contextlib.closing(Player(broker.port, broker is both[1]))))
        for number, step in enumerate(steps):
            seen = []
            for broker, player in zip(both, players):
                try:
                    seen.append(player.play(step))
                except (Failure, OSError) as failure:
                    return number, f"on {broker.folder.name}, {failure}\n{broker.log()[-600:]}"
            counts["steps"] += 1
            for client in sorted(seen[0].keys() | seen[1].keys()):
                ours, theirs = (it.get(client, Seen()) for it in seen)
                if found := difference(ours, theirs, is_crew=client not in (*CLIENTS, WITNESS)):
                    return number, f"{client} sees other {found}"
                counts["answers"] += len(ours.answers)
                counts["deliveries"] += len(ours.deliveries)
                counts["of them repeated"] += sum(it.again for it in ours.deliveries)
    return None


def shrink(binary: Path, shards: int, steps: list[Step], found: str) -> tuple[list[Step], str]:
    """Leaves out steps as long as a difference remains."""
    for size in (16, 4, 1):
        for start in reversed(range(0, len(steps) - 1, size)):
            fewer = steps[:start] + steps[start:-1][size:] + steps[-1:]
            if len(fewer) < len(steps) and (result := play(binary, shards, fewer, Counter())):
                steps, found = fewer[: result[0] + 1], result[1]
    return steps, found


def main() -> int:
    tables = {"differences that the standard allows": ACCEPTED, "faults of Mosquitto": AVOIDED}
    parts = [[f"{title}:", *(f"  {name:15} {text}" for name, text in rows.items())] for title, rows in tables.items()]
    parser = argparse.ArgumentParser(
        prog="scripts/soak/mqtt-dialogues",
        description=__doc__,
        epilog="\n\n".join(map("\n".join, parts)),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("binary", type=Path)
    parser.add_argument("--seeds", type=int, default=20, help="how many dialogues")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--steps", type=int, default=60, help="of each dialogue")
    parser.add_argument("--shrink", action="store_true", help="print only the steps that a difference needs")
    options = parser.parse_args()
    counts: Counter[str] = Counter()
    failed = 0
    for seed in range(options.first, options.first + options.seeds):
        steps, shards = dialogue(seed, options.steps), SHARDS[seed % len(SHARDS)]
        if result := play(options.binary, shards, steps, counts):
            failed += 1
            steps, found = steps[: result[0] + 1], result[1]
            if options.shrink:
                steps, found = shrink(options.binary, shards, steps, found)
            report = "\n".join([*(f"    {step}" for step in steps), f"FAIL seed {seed}, {shards} shards: {found}"])
            print(re.sub(r"\.{100,}", "...", report), flush=True)
    print(", ".join(f"{count} {what}" for what, count in counts.items()))
    print(f"dialogues: {options.seeds - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
