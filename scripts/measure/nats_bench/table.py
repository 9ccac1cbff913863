"""The rows of the Markdown table."""

from collections.abc import Iterable
from statistics import median

from cases import Case
from sides import Sample


def print_row(cells: Iterable[str]) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def print_head(sides: list[str]) -> None:
    print_row(["case", *sides, "floor"])
    print("|---|" + "--:|" * (len(sides) + 1), flush=True)


def rate_cell(rates: list[float], reference: list[float]) -> str:
    ratios = [rate / other for rate, other in zip(rates, reference, strict=True)]
    return f"**{median(ratios):.2f}** ({min(ratios):.2f}–{max(ratios):.2f}), {median(rates):,.0f}/s"


def print_case(case: Case, samples: dict[str, list[Sample]], round_trip_s: float, flushes_s: list[float]) -> None:
    """Each side has a sample for each round. The first side is the reference."""
    rates = {side: [sample.rate for sample in rounds] for side, rounds in samples.items()}
    reference, *others = rates.values()
    floor = ""
    if case.waits:
        floors = [case.clients / (round_trip_s + flush_s) for flush_s in flushes_s]
        floor = f"{median(floors):,.0f}/s ({round_trip_s * 1e6:,.0f} + {median(flushes_s) * 1e6:,.0f} µs)"
        if "flushed" in rates:
            times = median(best / rate for best, rate in zip(floors, rates["flushed"], strict=True))
            floor += f"; flushed takes {times:.2f}×"
    print_row([case.title, f"{median(reference):,.0f}/s", *(rate_cell(it, reference) for it in others), floor])
    if case.command == "service request":
        tails = (median(sample.p99_us or 0 for sample in rounds) for rounds in samples.values())
        print_row(["the same, p99", *(f"{it:,.0f} µs" for it in tails), ""])
