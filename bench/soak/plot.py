"""Draws a grid of line charts as SVG, in colours that are readable on light and dark backgrounds."""

import math
from dataclasses import dataclass

GREY = "#78818c"
COLOURS = ["#3b74e8", "#d9730d"]
WIDTH, HEIGHT = 380, 130
LEFT, RIGHT, TOP, BOTTOM = 46, 18, 28, 24


@dataclass
class Chart:
    title: str
    # For each line, by its name: the value on each day that has one.
    lines: dict[str, dict[int, float]]


def round_up(value: float) -> float:
    """Returns a round number for the top of an axis."""
    magnitude = 10 ** math.floor(math.log10(value))
    return next(step * magnitude for step in (1.2, 1.6, 2, 3, 4, 6, 8, 10, 12) if step * magnitude >= value * 1.02)


def draw_chart(chart: Chart, days: int) -> list[str]:
    top = round_up(max(max(line.values()) for line in chart.lines.values()))

    def x(day: int) -> int:
        return round(LEFT + day / days * (WIDTH - LEFT - RIGHT))

    def y(value: float) -> int:
        return round(HEIGHT - BOTTOM - value / top * (HEIGHT - TOP - BOTTOM))

    parts = [f'<text x="{LEFT}" y="18" font-weight="bold">{chart.title}</text>']
    for value in (0, top / 2, top):
        parts.append(f'<path d="M{x(0)} {y(value)}H{x(days)}" stroke="{GREY}" opacity=".35"/>')
        parts.append(f'<text x="{LEFT - 6}" y="{y(value) + 4}" text-anchor="end">{value:,g}</text>')
    for day in (0, days // 3, days * 2 // 3, days):
        parts.append(f'<text x="{x(day)}" y="{HEIGHT - 8}" text-anchor="middle">{day or "day 0"}</text>')
    for number, (name, line) in enumerate(chart.lines.items()):
        points = " ".join(f"{x(day)},{y(value)}" for day, value in line.items())
        parts.append(f'<polyline points="{points}" fill="none" stroke="{COLOURS[number]}" stroke-width="1.3"/>')
        right = x(days) - 54 * (len(chart.lines) - 1 - number)
        parts.append(f'<text x="{right}" y="18" text-anchor="end" fill="{COLOURS[number]}">{name}</text>')
    return parts


def draw(columns: list[list[Chart]], days: int) -> str:
    width = WIDTH * len(columns)
    height = HEIGHT * max(map(len, columns))
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12" fill="{GREY}">']
    for column, charts in enumerate(columns):
        for row, chart in enumerate(charts):
            parts += [f'<g transform="translate({column * WIDTH} {row * HEIGHT})">', *draw_chart(chart, days), "</g>"]
    return "\n".join([*parts, "</svg>\n"])
