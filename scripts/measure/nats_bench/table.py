"""The rows of the Markdown table."""

from collections.abc import Callable, Iterable
from statistics import median

from cases import LATENCY, Case
from client import Sample


def print_row(cells: Iterable[str]) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def print_head(sides: list[str]) -> None:
    print_row(["case", *sides, "floor"])
    print("|---|" + "--:|" * (len(sides) + 1), flush=True)


def ratio_cell(dividends: list[float], divisors: list[float]) -> str:
    ratios = [one / other for one, other in zip(dividends, divisors, strict=True)]
    return f"**{median(ratios):.2f}** ({min(ratios):.2f}–{max(ratios):.2f})"


def print_times(title: str, samples: dict[str, list[Sample]], time_us: Callable[[Sample], float | None]) -> None:
    """The ratios say how many times shorter than the reference's a time is."""
    reference, *others = ([time_us(it) or 0 for it in rounds] for rounds in samples.values())
    cells = (f"{ratio_cell(reference, it)}, {median(it):,.1f} µs" for it in others)
    print_row([f"the same, {title}", f"{median(reference):,.1f} µs", *cells, ""])


def print_case(case: Case, samples: dict[str, list[Sample]], floors: list[float], about_floor: str) -> None:
    """Each side has a sample for each round, and `floors` has a rate or none. The first side is the reference."""
    rates = {side: [sample.rate for sample in rounds] for side, rounds in samples.items()}
    reference, *others = rates.values()
    floor = f"{median(floors):,.0f}/s ({about_floor})" if floors else ""
    if floors and "flushed" in rates:
        times = median(best / rate for best, rate in zip(floors, rates["flushed"], strict=True))
        floor += f"; flushed takes {times:.2f}×"
    cells = (f"{ratio_cell(it, reference)}, {median(it):,.0f}/s" for it in others)
    print_row([case.title, f"{median(reference):,.0f}/s", *cells, floor])
    if case.command == LATENCY:
        print_times("p50", samples, lambda it: it.p50_us)
    if case.command in (LATENCY, "service request"):
        print_times("p99", samples, lambda it: it.p99_us)
    if case.command == LATENCY or case.is_large:
        print_times("processor time", samples, lambda it: it.cpu_us)
