"""Runs the programs of the manual, and compares their output with the pages.

A program is a block marked `python`, `js` or `go`, and its output is the next block, which is marked
`text`. Each program gets a new broker in an empty folder. That broker has the page's last `conf` block
above the program, or else just JetStream. A `bash` block above the program runs in that folder first.
Only the ports differ from what is printed.
`scripts/docs/guides-check` starts this file with the client libraries of tests/clients installed.
"""

import argparse
import difflib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import error_reference
from processes import PATIENCE_S, Broker, Failure

ROOT = Path(__file__).resolve().parents[2]
PAGES = [
    "docs/getting-started/tour.md",
    "docs/getting-started/secured-server.md",
    "docs/concepts/subjects.md",
    "docs/concepts/queue-groups.md",
    "docs/concepts/streams.md",
    "docs/concepts/consumers.md",
    "docs/concepts/accounts.md",
    "docs/concepts/choosing.md",
    "docs/building/requests.md",
    "docs/building/work-queues.md",
    "docs/building/order-by-key.md",
    "docs/building/testing.md",
    "docs/building/key-value.md",
    "docs/building/exactly-once.md",
    "docs/operating/production.md",
]
GO = [str(ROOT / "scripts/go"), "-C", str(ROOT / "tests/clients/go")]

BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
READY = r"Listening for client connections on 127\.0\.0\.1:(\d+).*Server is ready"
# A program with this starts a broker itself.
OWN_BROKER = '["trunkline", '
PRINTED_ADDRESS = "nats://127.0.0.1:4222"
# nats-server ignores the metadata that begins with this, so a program that has it would fail there.
ONLY_TRUNKLINE = '"trunkline.'
# It refuses a configuration with this.
ONLY_TRUNKLINE_SETTING = "stamp_sender"


@dataclass(frozen=True)
class Program:
    place: str
    language: str
    code: str
    output: str
    flags: list[str]
    settings: str
    preparation: str


def programs_of(page: str) -> list[Program]:
    text = (ROOT / page).read_text(encoding="utf-8")
    flags, settings, preparation = ["-js", "-sd", "data"], "", ""
    programs = []
    blocks = list(BLOCK.finditer(text))
    for block, following in zip(blocks, [*blocks[1:], None]):
        if block[1] == "conf":
            flags, settings = [], block[2]
        elif block[1] == "bash":
            preparation = block[2]
        elif block[1] in ("python", "js", "go"):
            line = text.count("\n", 0, block.start()) + 1
            if not following or following[1] != "text":
                raise Failure(f"no `text` block with the output follows the program in line {line}")
            # It would reach the library's default address, and not the broker of this test.
            if PRINTED_ADDRESS not in block[2] and OWN_BROKER not in block[2]:
                raise Failure(f"the program in line {line} does not connect to {PRINTED_ADDRESS}")
            place = f"{page}:{line}"
            programs.append(Program(place, block[1], block[2], following[2], flags, settings, preparation))
    if not programs:
        raise Failure("there is no program")
    return programs


def command_for(language: str, code: str, folder: Path) -> list[str]:
    """Saves a program in the folder, builds it if it needs that, and returns the command that runs it."""
    source = folder / {"python": "program.py", "js": "program.mjs", "go": "main.go"}[language]
    source.write_text(code, encoding="utf-8")
    if language == "python":
        return [sys.executable, "-I", source.name]
    if language == "js":
        (folder / "node_modules").symlink_to(ROOT / "tests/clients/node/node_modules")
        # The client needs the global `crypto`, which Debian 12's Node has only with a flag.
        has_crypto = subprocess.check_output(["node", "--print", "typeof globalThis.crypto"]) == b"object\n"
        return ["node", *([] if has_crypto else ["--experimental-global-webcrypto"]), source.name]
    # With the flags of tests/clients/run.sh, Go has the libraries in its cache.
    flags = ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w"]
    subprocess.run([*GO, "build", *flags, "-o", folder / "program", source], check=True)
    return [str(folder / "program")]


def has_go() -> bool:
    return subprocess.run([*GO, "mod", "download"], capture_output=True, check=False).returncode == 0


def faults_of(program: Program, binary: str) -> list[str]:
    with tempfile.TemporaryDirectory(prefix="guides-") as folder:
        command = [binary, *program.flags, "-a", "127.0.0.1", "-p", "-1"]
        (Path(folder) / "trunkline").symlink_to(Path(shutil.which(binary) or binary).resolve())
        # nats-server refuses a file without any setting.
        settings = program.settings or "server_name: guides\n"
        broker = Broker(command, Path(folder) / "broker", settings, READY)
        try:
            subprocess.run(["bash", "-ec", program.preparation], cwd=broker.folder, check=True)
            broker.start()
            code = program.code.replace(PRINTED_ADDRESS, f"nats://127.0.0.1:{broker.port}")
            result = subprocess.run(
                command_for(program.language, code, broker.folder),
                env={**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"},
                cwd=broker.folder,
                capture_output=True,
                text=True,
                timeout=PATIENCE_S,
                check=False,
            )
            broker.check_alive()
        except (Failure, subprocess.SubprocessError) as failure:
            return str(failure).splitlines()
        finally:
            broker.kill()
    printed, actual = program.output.splitlines(), result.stdout.splitlines()
    faults = list(difflib.unified_diff(printed, actual, "the page", "the program", lineterm=""))
    # A reader would see these too.
    faults += result.stderr.splitlines()
    if result.returncode != 0:
        faults.append(f"the program has ended with {result.returncode}")
    return faults


def report(name: str, faults: list[str]) -> bool:
    print(f"{'FAIL' if faults else 'ok  '} {name}", *faults, sep="\n    ", flush=True)
    return not faults


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/docs/guides-check", description=__doc__)
    parser.add_argument("broker", help="the program: Trunkline or nats-server")
    parser.add_argument("pages", nargs="*", help="only these, such as docs/concepts/streams.md")
    arguments = parser.parse_args()
    found = shutil.which(arguments.broker)
    if not found:
        parser.error(f"there is no program {arguments.broker}")
    binary = Path(found).absolute()

    results = []
    for page in arguments.pages or PAGES:
        try:
            programs = programs_of(page)
        except (Failure, OSError) as failure:
            results.append(report(page, [str(failure)]))
            continue
        for program in programs:
            is_own = ONLY_TRUNKLINE in program.code or ONLY_TRUNKLINE_SETTING in program.settings
            if binary.name.startswith("nats-server") and (is_own or OWN_BROKER in program.code):
                print(f"skip {program.place}: nats-server lacks what it shows")
            elif program.language == "go" and not has_go():
                print(f"skip {program.place}: this machine lacks Go or its modules")
            else:
                results.append(report(program.place, faults_of(program, str(binary))))
    if not arguments.pages:
        results.append(report(error_reference.PAGE, error_reference.check()))
    print(f"guides: {results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
