"""Tests of the SVG charts: they are well-formed, carry the right labels, and are drawn to scale."""

from __future__ import annotations

import math
import xml.etree.ElementTree as ElementTree

import pytest
from lab import plot
from lab.plot import Bar, Group, Mark, Panel

SVG = "{http://www.w3.org/2000/svg}"


def texts(tree: ElementTree.Element) -> list[str]:
    return [element.text or "" for element in tree.iter(f"{SVG}text")]


def boxes(tree: ElementTree.Element, colour: str) -> list[tuple[float, float]]:
    """Return the width and height of each box of a colour, excluding the legend."""
    found = [element for element in tree.iter(f"{SVG}rect") if element.get("fill") == colour]
    sizes = [(float(element.get("width", "")), float(element.get("height", ""))) for element in found]
    return [size for size in sizes if size != (12.0, 12.0)]


def test_ratios_are_drawn_from_zero_in_proportion_to_the_line_at_one() -> None:
    groups = [Group("1 client", {"us": Bar(0.5, 0.25, 0.75)}), Group("<many>", {"us": Bar(1.5, 1.5, 1.5)})]
    tree = ElementTree.fromstring(plot.ratios("A & B", "when", "them", {"us": plot.BLUE}, [Panel("Writes", groups)]))

    def ends(colour: str) -> list[float]:
        line = next(line for line in tree.iter(f"{SVG}line") if line.get("stroke") == colour)
        return [float(line.get(end, "")) for end in ("y1", "y2")]

    zero = ends(plot.FAINT_INK)[0]
    one = zero - ends(plot.RED)[0]
    assert [height / one for _, height in boxes(tree, plot.BLUE)] == pytest.approx([0.5, 1.5], abs=0.01)
    assert [(zero - y) / one for y in ends(plot.INK)] == pytest.approx([0.25, 0.75], abs=0.01)  # the first whisker
    assert {"A & B", "when", "Writes", "<many>", "us", "them", "0", "1", "0.50", "1.50"} <= set(texts(tree))


def test_a_timeline_shades_and_names_each_gap() -> None:
    times = [number / 100 for number in range(30_000) if not 2000 < number < 2150]
    text = plot.timeline("T", "S", times, [Mark("kill", 20.0, (20.0, 21.5), "n1 → n2")], ["note"])
    tree = ElementTree.fromstring(text)
    assert {"T", "S", "kill", "1,500 ms", "n1 → n2", "note", "−1 s", "0 s"} <= set(texts(tree))
    overview, close = boxes(tree, plot.SHADE)
    whole, near = (plot.WIDTH - plot.MARGIN - (plot.MARGIN + 46)) / 300, close[0] / 1.5
    assert overview[0] == pytest.approx(1.5 * whole, abs=0.1)
    assert near > 10 * whole  # the close view shows what the overview cannot


def test_close_up_shows_the_median_gap_of_a_repeated_event() -> None:
    marks = [Mark("kill", at, (at, at + gap)) for at, gap in ((10.0, 0.9), (20.0, 0.1), (30.0, 0.3))]
    found = texts(ElementTree.fromstring(plot.timeline("T", "S", [number / 10 for number in range(400)], marks)))
    assert [text for text in found if text.endswith(" ms")] == ["300 ms"]
    assert found.count("kill") == 3 + 1


def test_a_curve_counts_each_write_once() -> None:
    times = sorted([0.0, 0.05, 0.05, 0.1, 0.9999, 1.0])
    found = plot.curve(times, 0.0, 1.0, 0.1)
    assert len(found.rates) == 10
    assert found.rates[0] == pytest.approx(30)
    assert found.rates[1] == pytest.approx(10)
    assert sum(found.rates) * found.step == pytest.approx(5)  # the one at the end belongs to what follows


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0"), (7.25, "7.25"), (791, "791"), (999.7, "1k"), (7526, "7.53k"), (139_900, "140k"), (1_234_567, "1,235k")],
)
def test_short_numbers(value: float, text: str) -> None:
    assert plot.short(value) == text


@pytest.mark.parametrize("span", [0.01, 0.9, 1.0, 3.7, 4.0, 10.0, 305.0, 88_000.0])
def test_ticks_are_round_and_few(span: float) -> None:
    step = plot.tick(span, 5)
    assert 1 <= span / step <= 5.001
    digit = step / 10 ** math.floor(math.log10(step) + 1e-9)
    assert round(digit, 6) in (1, 2, 5)
