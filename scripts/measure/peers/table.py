"""Writes the medians as a Markdown table."""

from statistics import median

from brokers import BROKERS
from jobs import JOBS
from turns import Result

RATES = [(1e6, "M/s"), (1e3, "k/s"), (1.0, "/s")]
TIMES = [(1e6, "ms"), (1e3, "µs"), (1.0, "ns")]
SIZES = [(2.0**30, "GiB"), (2.0**20, "MiB")]


def with_unit(value: float, units: list[tuple[float, str]]) -> str:
    """Two digits, because runs differ by more than the third."""
    value = float(f"{value:.2g}") if units is not SIZES else value
    factor, unit = next((pair for pair in units if value >= pair[0]), units[-1])
    return f"{value / factor:.{1 if value / factor < 10 else 0}f} {unit}"


def row(title: str, cells: list[str]) -> str:
    return f"| {' | '.join([title, *cells])} |"


def figure_row(title: str, results: dict[str, Result], brokers: list[str], figure: str) -> str:
    """The best figure of several is bold."""
    units = {"messages_per_s": RATES, "cpu_ns_per_message": TIMES, "memory_bytes": SIZES}[figure]
    medians = {name: median(getattr(run, figure) for run in each.runs) for name, each in results.items() if each.runs}
    cells = {name: with_unit(value, units) for name, value in medians.items()}
    if len(medians) > 1:
        best = with_unit((max if units is RATES else min)(medians.values()), units)
        cells = {name: f"**{cell}**" if cell == best else cell for name, cell in cells.items()}
    return row(title, [cells.get(name, "failed" if name in results else "") for name in brokers])


def markdown(results: dict[str, dict[str, Result]], brokers: list[str]) -> str:
    lines = [row("job", [BROKERS[name].title for name in brokers]), "|---|" + "--:|" * len(brokers)]
    for job, each in results.items():
        lines.append(figure_row(JOBS[job].title, each, brokers, "messages_per_s"))
        lines.append(figure_row("its CPU", each, brokers, "cpu_ns_per_message"))
        # The one job of all brokers.
        if job == "pubsub":
            lines.append(figure_row("its memory", each, brokers, "memory_bytes"))
    return "\n".join(lines)
