"""Render SVG charts, without I/O: grouped bars, and write rates over time with their gaps.

Plain SVG 1.1 on a light background, without scripts, style sheets or fonts: it looks the same in a browser, on a code
hosting site and in a converter.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from xml.sax.saxutils import escape, quoteattr

BLUE, LIGHT_BLUE, OCHRE, RED = "#1463a3", "#86b6dc", "#d9973a", "#c8372d"
INK, FAINT_INK, RULE, SHADE = "#1d2733", "#5c6875", "#e3e7ec", "#fbe3df"
FONT = "'DejaVu Sans', Verdana, Helvetica, Arial, sans-serif"
WIDTH = 980
MARGIN = 28
HEAD = 74  # height of the title and subtitle
LINE = 16  # line height of a footnote

Point = tuple[float, float]


class Canvas:
    """Collects elements; coordinates in pixels from the top left."""

    def __init__(self, height: float):
        self.height = height
        self._parts: list[str] = []
        self.box(0, 0, WIDTH, height, "#ffffff")

    def box(self, x: float, y: float, width: float, height: float, fill: str, hint: str = "") -> None:
        title = f"<title>{escape(hint)}</title>" if hint else ""
        place = f'x="{x:.1f}" y="{y:.1f}" width="{max(0.0, width):.1f}" height="{max(0.0, height):.1f}"'
        self._parts.append(f'<rect {place} fill="{fill}">{title}</rect>')

    def line(self, begin: Point, end: Point, colour: str = RULE, width: float = 1, dashes: str = "") -> None:
        dashed = f' stroke-dasharray="{dashes}"' if dashes else ""
        place = f'x1="{begin[0]:.1f}" y1="{begin[1]:.1f}" x2="{end[0]:.1f}" y2="{end[1]:.1f}"'
        self._parts.append(f'<line {place} stroke="{colour}" stroke-width="{width:g}"{dashed}/>')

    def area(self, points: Sequence[Point], base: float, colour: str) -> None:
        """Draw a curve, filled down to `base`."""
        curve = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
        ends = f"{points[-1][0]:.1f},{base:.1f} {points[0][0]:.1f},{base:.1f}"
        self._parts.append(f'<polygon points="{curve} {ends}" fill="{colour}" fill-opacity="0.22"/>')
        line = f'<polyline points="{curve}" fill="none" stroke="{colour}" stroke-width="1.4" stroke-linejoin="round"/>'
        self._parts.append(line)

    def text(
        self, at: Point, text: str, size: float = 12, colour: str = INK, anchor: str = "start", bold: bool = False
    ) -> None:
        weight = ' font-weight="bold"' if bold else ""
        place = f'x="{at[0]:.1f}" y="{at[1]:.1f}" font-size="{size:g}" text-anchor="{anchor}"{weight}'
        self._parts.append(f'<text {place} fill="{colour}">{escape(text)}</text>')

    def svg(self, name: str) -> str:
        size = f'width="{WIDTH}" height="{self.height:.0f}" viewBox="0 0 {WIDTH} {self.height:.0f}"'
        head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" aria-label={quoteattr(name)}'
        return "\n".join(
            [f'{head} font-family="{FONT}">', f"<title>{escape(name)}</title>", *self._parts, "</svg>", ""]
        )


@dataclass(frozen=True)
class Frame:
    """The rectangle enclosed by a chart's axes."""

    left: float
    top: float
    width: float
    height: float

    @property
    def bottom(self) -> float:
        return self.top + self.height

    @property
    def right(self) -> float:
        return self.left + self.width


def _heading(canvas: Canvas, title: str, subtitle: str) -> None:
    canvas.text((MARGIN, 34), title, 19, bold=True)
    canvas.text((MARGIN, 56), subtitle, 12, FAINT_INK)


def _notes(canvas: Canvas, notes: Sequence[str]) -> None:
    for number, note in enumerate(reversed(notes)):
        canvas.text((MARGIN, canvas.height - 16 - number * LINE), note, 11, FAINT_INK)


def _legend(canvas: Canvas, y: float, entries: Mapping[str, str]) -> None:
    x = float(MARGIN)
    for name, colour in entries.items():
        canvas.box(x, y - 10, 12, 12, colour)
        canvas.text((x + 18, y), name, 12)
        x += 18 + 7.4 * len(name) + 24


def short(value: float) -> str:
    """Format a number with three significant digits, using k for thousands."""
    if value >= 999.5:
        thousands = value / 1000
        return f"{thousands:,.0f}k" if thousands >= 99.95 else f"{thousands:.3g}k"
    return f"{value:.3g}"


# --- Ratios as grouped bars, on a linear axis from 0 ---


@dataclass(frozen=True)
class Bar:
    """A median; `least` and `most` are drawn as a whisker."""

    value: float
    least: float
    most: float


@dataclass(frozen=True)
class Group:
    """Bars side by side, by the names of their series."""

    label: str
    bars: Mapping[str, Bar]


@dataclass(frozen=True)
class Panel:
    title: str
    groups: Sequence[Group]


BARS_HEIGHT = 270


def ratios(
    title: str, subtitle: str, peer: str, series: Mapping[str, str], panels: Sequence[Panel], notes: Sequence[str] = ()
) -> str:
    """Return an SVG of bar panels on one scale, with a line at 1 for `peer`. `series` maps names to colours."""
    canvas = Canvas(HEAD + 60 + BARS_HEIGHT + 36 + len(notes) * LINE + 16)
    _heading(canvas, title, subtitle)
    _legend(canvas, HEAD + 12, series)
    most = 1.1 * max(1.0, *(bar.most for panel in panels for group in panel.groups for bar in group.bars.values()))
    gap = 58.0
    width = (WIDTH - 2 * MARGIN - gap * len(panels)) / len(panels)
    for number, panel in enumerate(panels):
        frame = Frame(MARGIN + gap + number * (width + gap), HEAD + 60, width, BARS_HEIGHT)
        _ratio_axis(canvas, frame, most, peer)
        canvas.text((frame.left, frame.top - 14), panel.title, 13, bold=True)
        _groups(canvas, frame, panel.groups, series, most)
    _notes(canvas, notes)
    return canvas.svg(title)


def _ratio_axis(canvas: Canvas, frame: Frame, most: float, peer: str) -> None:
    step = tick(most, 6)
    for value in (number * step for number in range(int(most / step) + 1)):
        y = frame.bottom - value / most * frame.height
        canvas.line((frame.left, y), (frame.right, y), RULE)
        canvas.text((frame.left - 8, y + 4), short(value), 11, FAINT_INK, "end")
    y = frame.bottom - frame.height / most
    canvas.line((frame.left, y), (frame.right, y), RED, 1.2, "5 3")
    canvas.text((frame.left + 4, y - 5), peer, 11, RED)


def _groups(canvas: Canvas, frame: Frame, groups: Sequence[Group], series: Mapping[str, str], most: float) -> None:
    def y_of(value: float) -> float:
        return frame.bottom - value / most * frame.height

    slot_width = frame.width / len(groups)
    bar_width = min(46.0, slot_width * 0.86 / len(series))
    for number, group in enumerate(groups):
        middle = frame.left + (number + 0.5) * slot_width
        x = middle - bar_width * len(series) / 2
        for name, colour in series.items():
            bar, center = group.bars[name], x + bar_width / 2
            hint = f"{name}, {group.label}: {bar.value:.2f} ({bar.least:.2f} to {bar.most:.2f})"
            canvas.box(x + 1.5, y_of(bar.value), bar_width - 3, frame.bottom - y_of(bar.value), colour, hint)
            canvas.line((center, y_of(bar.least)), (center, y_of(bar.most)), INK, 1)
            canvas.text((center, y_of(bar.most) - 5), f"{bar.value:.2f}", 10.5, INK, "middle")
            x += bar_width
        canvas.text((middle, frame.bottom + 19), group.label, 12, INK, "middle", bold=True)
    canvas.line((frame.left, frame.bottom), (frame.right, frame.bottom), FAINT_INK)


# --- Writes over time ---


@dataclass(frozen=True)
class Mark:
    """An event at time `at`; `gap` is the interval without acknowledged writes. Times are in seconds."""

    name: str
    at: float
    gap: tuple[float, float]
    note: str = ""


@dataclass
class Curve:
    """Writes per second, in buckets of `step` seconds."""

    begin: float
    step: float
    rates: list[float] = field(default_factory=list)

    @property
    def end(self) -> float:
        return self.begin + self.step * len(self.rates)


OVERVIEW_HEIGHT, CLOSE_HEIGHT = 130, 130
OVERVIEW_STEPS, CLOSE_STEP_S = 300, 0.1
COLUMNS = 3
BEFORE_S, AFTER_S_MIN, AFTER_GAPS = 1.0, 3.0, 1.5


def curve(times: Sequence[float], begin: float, end: float, step: float) -> Curve:
    """Return the write rate in each bucket of `step` seconds. `times` must be sorted."""
    count = max(1, math.ceil((end - begin) / step - 1e-9))
    edges = [bisect_left(times, begin + number * step) for number in range(count + 1)]
    return Curve(begin, step, [(after - before) / step for before, after in itertools.pairwise(edges)])


def timeline(
    title: str, subtitle: str, times: Sequence[float], marks: Sequence[Mark], notes: Sequence[str] = ()
) -> str:
    """Return an SVG of the write rate: an overview, and for each event name a close-up of its median gap."""
    times = sorted(times)
    shown = _median_marks(marks)
    rows = math.ceil(len(shown) / COLUMNS)
    canvas = Canvas(HEAD + 40 + OVERVIEW_HEIGHT + 62 + rows * (CLOSE_HEIGHT + 78) - 24 + len(notes) * LINE + 12)
    _heading(canvas, title, subtitle)
    left = MARGIN + 46
    frame = Frame(left, HEAD + 34, WIDTH - left - MARGIN, OVERVIEW_HEIGHT)
    _overview(canvas, frame, times, marks)
    slot_width = (WIDTH - MARGIN - left + 46) / COLUMNS
    for number, mark in enumerate(shown):
        row, column = divmod(number, COLUMNS)
        top = frame.bottom + 84 + row * (CLOSE_HEIGHT + 78)
        _close_up(canvas, Frame(left + column * slot_width, top, slot_width - 46, CLOSE_HEIGHT), times, mark)
    _notes(canvas, notes)
    return canvas.svg(title)


def _median_marks(marks: Sequence[Mark]) -> list[Mark]:
    by_name: dict[str, list[Mark]] = {}
    for mark in marks:
        by_name.setdefault(mark.name, []).append(mark)
    return [sorted(same, key=lambda mark: mark.gap[1] - mark.gap[0])[len(same) // 2] for same in by_name.values()]


STRIP_S, STRIP_STEP_S, STRIP_HEIGHT, STRIP_PITCH = 120.0, 0.5, 60, 104


def strips(title: str, subtitle: str, times: Sequence[float], marks: Sequence[Mark], notes: Sequence[str] = ()) -> str:
    """Return an SVG of a long run's write rate, with one strip per two minutes and the events labelled above."""
    times = sorted(times)
    begin = times[0]
    count = math.ceil((times[-1] - begin) / STRIP_S)
    canvas = Canvas(HEAD + 24 + count * STRIP_PITCH + len(notes) * LINE + 12)
    _heading(canvas, title, subtitle)
    left = MARGIN + 46
    most = max(curve(times, begin, times[-1], STRIP_STEP_S).rates)
    for number in range(count):
        frame = Frame(left, HEAD + 34 + number * STRIP_PITCH, WIDTH - left - MARGIN, STRIP_HEIGHT)
        _strip(canvas, frame, times, marks, begin, number, most)
    _notes(canvas, notes)
    return canvas.svg(title)


def _strip(
    canvas: Canvas,
    frame: Frame,
    times: Sequence[float],
    marks: Sequence[Mark],
    begin: float,
    number: int,
    most: float,
) -> None:
    since = begin + number * STRIP_S
    until = min(since + STRIP_S, times[-1])

    def x_of(time: float) -> float:
        return frame.left + (min(max(time, since), since + STRIP_S) - since) / STRIP_S * frame.width

    for mark in marks:
        if mark.gap[1] > since and mark.gap[0] < until:
            hint = f"{mark.note}: {(mark.gap[1] - mark.gap[0]) * 1000:.0f} ms"
            canvas.box(x_of(mark.gap[0]), frame.top, x_of(mark.gap[1]) - x_of(mark.gap[0]), frame.height, SHADE, hint)
    found = curve(times, since, until, STRIP_STEP_S)
    width = frame.width * (until - since) / STRIP_S
    _draw(canvas, Frame(frame.left, frame.top, width, frame.height), found, until, most)
    for order, mark in enumerate(marks):
        if since <= mark.at < since + STRIP_S:
            x, y = x_of(mark.at), frame.top - 4 - 9 * (order % 2)
            canvas.line((x, y), (x, frame.bottom), RED, 0.8, "3 3")
            canvas.text((x + 1, y), mark.name, 8, RED)
    canvas.line((frame.left, frame.bottom), (frame.right, frame.bottom), FAINT_INK)
    canvas.text((frame.left - 6, frame.bottom + 4), f"{number * STRIP_S / 60:g} min", 10.5, FAINT_INK, "end")


@dataclass(frozen=True)
class Pause:
    """One system's writes before and after a gap that begins at second 0. `gap_text` is the gap's label."""

    name: str
    colour: str
    before: Curve
    after: Curve
    gap_text: str


PAUSE_HEIGHT, PAUSE_PITCH = 52, 90


def pauses(title: str, subtitle: str, systems: Sequence[Pause], notes: Sequence[str] = ()) -> str:
    """Return an SVG with one strip for each system, all on the same axes."""
    canvas = Canvas(HEAD + len(systems) * PAUSE_PITCH + 34 + len(notes) * LINE + 12)
    _heading(canvas, title, subtitle)
    begin = min(one.before.begin for one in systems)
    end = max(one.after.end for one in systems)
    most = max(rate for one in systems for rate in one.before.rates + one.after.rates)
    left = MARGIN + 30
    scale = (WIDTH - left - MARGIN) / (end - begin)
    zero = left - begin * scale
    for number, one in enumerate(systems):
        frame = Frame(left, HEAD + 34 + number * PAUSE_PITCH, WIDTH - left - MARGIN, PAUSE_HEIGHT)
        canvas.text((frame.left, frame.top - 9), one.name, 14, INK, bold=True)
        canvas.box(zero, frame.top, one.after.begin * scale, frame.height, SHADE)
        for part in (one.before, one.after):
            area = Frame(zero + part.begin * scale, frame.top, (part.end - part.begin) * scale, frame.height)
            _draw(canvas, area, part, part.end, most, one.colour)
        canvas.line((zero, frame.top), (zero, frame.bottom), RED, 1, "4 3")
        canvas.text((zero + one.after.begin * scale / 2, frame.top + 31), one.gap_text, 14, RED, "middle", bold=True)
        canvas.line((frame.left, frame.bottom), (frame.right, frame.bottom), FAINT_INK)
        step = tick(most, 2)
        for rate in (0, most // step * step):
            y = frame.bottom - rate / (most * 1.08) * frame.height
            canvas.text((frame.left - 6, y + 4), short(rate), 10.5, FAINT_INK, "end")
    _seconds(canvas, frame, begin, end)
    _notes(canvas, notes)
    return canvas.svg(title)


def _overview(canvas: Canvas, frame: Frame, times: Sequence[float], marks: Sequence[Mark]) -> None:
    begin, end = times[0], times[-1]
    found = curve(times, begin, end, (end - begin) / OVERVIEW_STEPS)

    def x_of(time: float) -> float:
        return frame.left + (time - begin) / (end - begin) * frame.width

    _rates(canvas, frame, max(found.rates))
    for mark in marks:
        canvas.box(x_of(mark.gap[0]), frame.top, x_of(mark.gap[1]) - x_of(mark.gap[0]), frame.height, SHADE)
    _draw(canvas, frame, found, end, max(found.rates))
    for mark in marks:
        x = x_of(mark.at)
        canvas.line((x, frame.top - 6), (x, frame.bottom), RED, 1, "4 3")
        canvas.text((x, frame.top - 11), mark.name, 11.5, RED, "middle", bold=True)
    _seconds(canvas, frame, 0.0, end - begin)


def _close_up(canvas: Canvas, frame: Frame, times: Sequence[float], mark: Mark) -> None:
    """Draw a close-up of one event, with times relative to it."""
    gap = mark.gap[1] - mark.gap[0]
    begin = mark.at - BEFORE_S
    end = mark.at + max(AFTER_S_MIN, (mark.gap[1] - mark.at) * AFTER_GAPS)
    end = min(end, max(times[-1], mark.gap[1]))  # the end of the load would look like another gap
    found = curve(times, begin, end, CLOSE_STEP_S)
    scale = frame.width / (end - begin)
    most = max(found.rates)
    _rates(canvas, frame, most)
    left, right = (frame.left + (min(max(time, begin), end) - begin) * scale for time in mark.gap)
    canvas.box(left, frame.top, right - left, frame.height, SHADE, f"{mark.name}: {gap * 1000:.0f} ms")
    _draw(canvas, frame, found, end, most)
    x = frame.left + BEFORE_S * scale
    canvas.line((x, frame.top), (x, frame.bottom), RED, 1, "4 3")
    canvas.text((frame.left, frame.top - 24), mark.name, 13, INK, bold=True)
    canvas.text((frame.right, frame.top - 24), f"{gap * 1000:,.0f} ms", 13, RED, "end", bold=True)
    canvas.text((frame.left, frame.top - 9), mark.note, 10.5, FAINT_INK)
    _seconds(canvas, frame, -BEFORE_S, end - mark.at)


def _draw(canvas: Canvas, frame: Frame, found: Curve, end: float, most: float, colour: str = BLUE) -> None:
    scale = frame.width / (end - found.begin)
    points = []
    for number, rate in enumerate(found.rates):
        y = frame.bottom - rate / (most * 1.08) * frame.height
        points += [(frame.left + min((number + edge) * found.step, end - found.begin) * scale, y) for edge in (0, 1)]
    canvas.area(points, frame.bottom, colour)


def _rates(canvas: Canvas, frame: Frame, most: float) -> None:
    """Draw the writes-per-second axis, from zero to slightly above `most`."""
    step = tick(most, 3)
    for number in range(int(most * 1.08 / step) + 1):
        y = frame.bottom - number * step / (most * 1.08) * frame.height
        canvas.line((frame.left, y), (frame.right, y))
        canvas.text((frame.left - 6, y + 4), short(number * step), 10.5, FAINT_INK, "end")
    if frame.width > WIDTH / 2:
        canvas.text((frame.left - 6, frame.top - 11), "writes/s", 10.5, FAINT_INK, "end")


def _seconds(canvas: Canvas, frame: Frame, first: float, last: float) -> None:
    step = tick(last - first, 10 if frame.width > WIDTH / 2 else 5)
    for number in range(math.ceil(first / step), math.floor(last / step) + 1):
        x = frame.left + (number * step - first) / (last - first) * frame.width
        canvas.line((x, frame.bottom), (x, frame.bottom + 4), FAINT_INK)
        canvas.text((x, frame.bottom + 17), f"{number * step:g} s".replace("-", "−"), 10.5, FAINT_INK, "middle")
    canvas.line((frame.left, frame.bottom), (frame.right, frame.bottom), FAINT_INK)


def tick(span: float, most: int) -> float:
    """Return a tick step (1, 2 or 5 times a power of ten) that divides `span` into at most `most` steps."""
    step: float = 10.0 ** math.floor(math.log10(span / most))
    return next(step * digit for digit in (1, 2, 5, 10) if step * digit * most >= span * 0.9999)
