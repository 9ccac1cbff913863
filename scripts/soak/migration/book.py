"""What the applications have printed, and what must follow from it on the new side."""

from collections import Counter, defaultdict

from scripts.shared.wire import Wire


class Book:
    def __init__(self) -> None:
        self.lines: Counter[tuple[str, str]] = Counter()
        # For each stream: the acknowledged messages with their sequences, and those that a worker
        # has got, has finished, and has got after it had finished them.
        self.stored: dict[str, dict[str, int]] = defaultdict(dict)
        self.worked: dict[str, set[str]] = defaultdict(set)
        self.finished: dict[str, set[str]] = defaultdict(set)
        self.repeats: Counter[str] = Counter()
        # For each bucket: the value of each revision, and the values that were set and last seen.
        self.revisions: dict[str, dict[int, int]] = defaultdict(dict)
        self.values: dict[str, set[int]] = defaultdict(set)
        self.seen: dict[str, int] = {}
        self.faults: list[str] = []

    def note(self, line: str) -> None:
        verb, name, *rest = line.split()
        self.lines[verb, name] += 1
        if verb == "stored":
            self.stored[name][rest[0]] = int(rest[1])
        elif verb == "worked":
            self.repeats[name] += rest[0] in self.finished[name]
            self.worked[name].add(rest[0])
        elif verb == "finished":
            self.finished[name].add(rest[0])
        elif verb in ("set", "seen"):
            self.note_value(verb, name, int(rest[0]), int(rest[1]))

    def note_value(self, verb: str, bucket: str, value: int, revision: int) -> None:
        if self.revisions[bucket].setdefault(revision, value) != value:
            self.faults.append(f"revision {revision} of {bucket} has two values")
        if verb == "seen":
            self.seen[bucket] = value
        elif value in self.values[bucket]:
            self.faults.append(f"two updates of {bucket} have set {value}")
        else:
            self.values[bucket].add(value)

    def unfinished(self) -> list[str]:
        jobs = [name for name, stored in self.stored.items() if stored.keys() - self.worked[name]]
        return jobs + [name for name, values in self.values.items() if self.seen[name] < max(values)]

    async def check(self, new: Wire, announced: Counter[str]) -> None:
        """`announced` are the repeats that the command has said may come."""
        for name, stored in self.stored.items():
            state = (await new.api(f"STREAM.INFO.{name}"))["state"]
            if not state["last_seq"] == len(stored) == len(set(stored.values())):
                self.faults.append(f"{name} has stored {state['last_seq']} for {len(stored)} acknowledged")
            if name.endswith("orders"):
                for text, sequence in stored.items():
                    if await new.stored(name, {"seq": sequence}) != (sequence, text.encode()):
                        self.faults.append(f"{name} lacks message {sequence}")
            elif state["messages"]:
                self.faults.append(f"{name} keeps {state['messages']} finished jobs")
            if self.repeats[name] > announced[name]:
                self.faults.append(f"{name} has repeated {self.repeats[name]}, and {announced[name]} were announced")
        for name, values in self.values.items():
            _, last = await new.stored(f"KV_{name}", {"last_by_subj": f"$KV.{name}.counter"})
            if int(last) < max(values):
                self.faults.append(f"{name} has lost an update")
