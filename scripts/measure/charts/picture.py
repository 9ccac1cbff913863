"""Extracts a chart from a load generator's HTML page into a standalone SVG file."""

import html
import re

from scripts.shared.processes import Failure

WIDTH, LEGEND_HEIGHT, PLOT_HEIGHT, AXIS_HEIGHT, AXIS_WIDTH = 760, 44, 240, 52, 70
LEGEND_ENTRY_WIDTH = 170


def extract(page: str, title: str) -> str:
    """Returns the first chart with this title, with its legend and the page's styles."""
    figures = re.findall(r"<figure>.*?</figure>", page, re.DOTALL)
    figure = next((it for it in figures if f">{title}</title>" in it), None)
    style = re.search(r"<style>(.*?)</style>", page, re.DOTALL)
    plot = re.search(r'<svg class="curves"[^>]*>(.*)</svg>', figure or "", re.DOTALL)
    if not (figure and style and plot):
        raise Failure(f"the page has no chart {title!r}")
    legend = ""
    entries = re.findall(r'<li><svg class="swatch"[^>]*>(.*?)</svg> (.*?)</li>', figure)
    for index, (swatch, label) in enumerate(entries):
        x = AXIS_WIDTH + 14 + index * LEGEND_ENTRY_WIDTH
        legend += f'<g transform="translate({x} 18)">{swatch}<text x="20" dy="0.35em">{label}</text></g>\n'
    height = LEGEND_HEIGHT + PLOT_HEIGHT + AXIS_HEIGHT
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
        ' font-family="sans-serif">\n'
        f"<style>{html.escape(style[1], quote=False)}</style>\n"
        f'<rect width="100%" height="100%" style="fill: var(--page)"/>\n{legend}'
        f'<svg x="{AXIS_WIDTH}" y="{LEGEND_HEIGHT}" width="{WIDTH - AXIS_WIDTH - 30}" height="{PLOT_HEIGHT}">'
        f"{plot[1]}</svg>\n</svg>\n"
    )
