#!/usr/bin/env python3
"""Checks that docs/reference/errors.md has exactly the errors of the sources, each with advice.

    tests/guides/error_reference.py [--update]

The errors are read from the text of the Rust files, so nothing is compiled. `--update` rewrites the
codes and texts of the page, and keeps the advice in the last column. A new error gets an empty cell
there, and the check fails until you have filled it.
"""

import argparse
import difflib
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = "docs/reference/errors.md"

REPLIES = "src/protocols/protocol/reply.rs"
API_ERRORS = "src/api/errors.rs"
# These files have statuses without the `NATS/1.0` that begins a block of headers.
JETSTREAM_CRATES = ["src/api", "src/jetstream", "src/coordinator"]
BARE_STATUSES = ["src/jetstream/consumer/status.rs", "src/jetstream/stream/request.rs"]

STRING = r'"((?:[^"\\]|\\.)*)"'

# The cells of a row, without the advice.
Error = tuple[str, ...]


def source(path: str | Path) -> str:
    """A Rust file without its unit tests and its comment lines."""
    text = (ROOT / path).read_text(encoding="utf-8").partition("#[cfg(test)]\nmod tests {")[0]
    return re.sub(r"^ *//.*\n", "", text, flags=re.MULTILINE)


def between(text: str, start: str, end: str) -> str:
    return text.partition(start)[2].partition(end)[0]


def cell(literal: str) -> str:
    """A Rust string as the page shows it, with an ellipsis for each part that varies."""
    text = re.sub(r"\{\w*\}", "…", literal).replace('\\"', '"').replace("|", "\\|")
    return f"`{text}`" if text else "none"


def protocol_errors() -> list[Error]:
    body = between(source(REPLIES), "pub fn text(&self)", "\n    }\n")
    return [(cell(text),) for text in re.findall(STRING, body) if text]


def statuses() -> list[Error]:
    found = set()
    sources = [path for crate in JETSTREAM_CRATES for path in (ROOT / crate).rglob("*.rs")]
    for path in [ROOT / REPLIES, *sources]:
        if not any(part.endswith(("tests", "tests.rs")) for part in path.relative_to(ROOT).parts):
            found.update(re.findall(r'"NATS/1\.0 (\d{3}) ?([^"\\]*)\\r', source(path)))
    for name in BARE_STATUSES:
        # `{remainder}` stands for further headers, and is no part of the text.
        found.update(re.findall(r'"(\d{3}) ([^"\\]+)', source(name).replace("{remainder}", "")))
    # A user with grants gets this error of the API as a status too.
    found.update(re.findall(rf"NOT_GRANTED:\s*\d+,\s*(\d+),\s*{STRING}", source(API_ERRORS)))
    return sorted({(code, cell(text)) for code, text in found})


def api_errors() -> list[Error]:
    body = between(source(API_ERRORS), "\nerrors! {\n", "\n}\n")
    row = re.compile(rf"\w+:\s*(\d+),\s*(\d+),\s*{STRING};")
    if rest := row.sub("", body).strip():
        sys.exit(f"{API_ERRORS} has a row that this check cannot read: {rest.splitlines()[0]}")
    return [(number, status, cell(text)) for number, status, text in row.findall(body)]


@dataclass(frozen=True)
class Table:
    head: str
    errors: Callable[[], list[Error]]
    # Whether the first cell names an error, whatever its text is.
    is_numbered: bool = False

    def body(self, page: str) -> re.Match[str]:
        found = re.search(rf"^{re.escape(self.head)}\n.*\n((?:\|.*\n)*)", page, re.MULTILINE)
        if not found:
            sys.exit(f"{PAGE} has no table that begins with {self.head}")
        return found

    def rows(self, page: str) -> list[tuple[Error, str]]:
        """Each error of the page, with its advice."""
        lines = self.body(page)[1].splitlines()
        rows = [[it.strip() for it in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]
        return [(tuple(cells[:-1]), cells[-1]) for cells in rows]

    def predecessor(self, error: Error, gone: list[Error]) -> Error | None:
        """The row that an error had before its code or its text changed."""
        if self.is_numbered:
            same = [old for old in gone if old[0] == error[0]]
            return next(iter(same or [old for old in gone if old[1:] == error[1:]]), None)
        by_text = {" ".join(old): old for old in gone}
        similar = difflib.get_close_matches(" ".join(error), by_text, n=1)
        return by_text[similar[0]] if similar else None


TABLES = [
    Table("| `-ERR` | what to do |", protocol_errors),
    Table("| status | description | what to do |", statuses),
    Table("| `err_code` | `code` | `description` | what to do |", api_errors, is_numbered=True),
]


def check() -> list[str]:
    page = (ROOT / PAGE).read_text(encoding="utf-8")
    faults = []
    for table in TABLES:
        errors, rows = table.errors(), table.rows(page)
        listed = [error for error, _ in rows]
        wrong = [f"the page lacks {' '.join(it)}" for it in errors if it not in listed]
        wrong += [f"the sources lack {' '.join(it)}" for it in listed if it not in errors]
        if not wrong and listed != errors:
            wrong.append(f"rows are repeated or out of order in {table.head}")
        faults += wrong
        faults += [f"write what to do about {' '.join(it)}" for it, advice in rows if not advice]
    if faults:
        faults.append("`tests/guides/error_reference.py --update` rewrites the codes and texts")
    return faults


def update() -> None:
    page = (ROOT / PAGE).read_text(encoding="utf-8")
    for table in TABLES:
        errors, advice = table.errors(), dict(table.rows(page))
        if not errors:
            sys.exit(f"the sources have no errors for {table.head}: has their table moved?")
        gone = [old for old in advice if old not in errors]
        for error in errors:
            if error not in advice and (old := table.predecessor(error, gone)):
                gone.remove(old)
                advice[error] = advice[old]
                print(f"{' '.join(error)} keeps the advice of {' '.join(old)}")
        for old in gone:
            print(f"removed {' '.join(old)}: {advice[old]}")
        lines = [f"| {' | '.join(error)} | {advice.get(error, '')} |\n" for error in errors]
        start, end = table.body(page).span(1)
        page = page[:start] + "".join(lines) + page[end:]
    (ROOT / PAGE).write_text(page, encoding="utf-8")


def main() -> int:
    parser = argparse.ArgumentParser(description="Checks the reference of errors.")
    parser.add_argument("--update", action="store_true", help="rewrite its codes and texts first")
    if parser.parse_args().update:
        update()
    faults = check()
    for fault in faults:
        print(fault)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
