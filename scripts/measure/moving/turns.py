"""Runs rivals in turns, and prints medians and the ratios to the first rival."""

import statistics
from collections.abc import Callable

Figures = dict[str, float]


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:#.3g}"


def ratios(values: list[float], bases: list[float]) -> str:
    if not all(bases):
        return "too small to compare"
    each = [value / base for value, base in zip(values, bases, strict=True)]
    return f"{number(statistics.median(each))} times ({number(min(each))} to {number(max(each))})"


def compare(title: str, pairs: int, rivals: dict[str, Callable[[], Figures]]) -> None:
    """Every other round runs backwards (A B, B A), so that a drift of the machine favours none."""
    print(title, flush=True)
    runs: dict[str, list[Figures]] = {name: [] for name in rivals}
    for pair in range(pairs):
        for name in reversed(rivals) if pair % 2 else rivals:
            runs[name].append(rivals[name]())
    first = next(iter(rivals))
    for figure in runs[first][0]:
        print(f"  {figure}")
        bases = [figures[figure] for figures in runs[first]]
        for name in rivals:
            values = [figures[figure] for figures in runs[name]]
            spread = f"({number(min(values))} to {number(max(values))})"
            ratio = "" if name == first else ratios(values, bases)
            print(f"    {name:<16}{number(statistics.median(values)):>10} {spread:<26}{ratio}".rstrip())
    print(flush=True)
