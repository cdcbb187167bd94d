"""The report's charts and the plots have round ticks on a logarithmic x axis."""

import pytest

from hierfl.report.chart import _build_x_axis
from hierfl.report.plot import PlotCurve, PlotPanel, draw_panels

TICKS = {(7e5, 5e8): [1e6, 1e7, 1e8], (15, 300): [20, 50, 100, 200], (6, 9): [6, 7, 8, 9]}


def test_a_chart_has_round_ticks_that_enclose_its_values():
    enclosing = {
        (7e5, 5e8): [1e5, 1e6, 1e7, 1e8, 1e9],
        (15, 300): [10, 20, 50, 100, 200, 500],
        (1, 2e8): [1, 1e2, 1e4, 1e6, 1e8, 1e10],
    }
    for limits, ticks in enclosing.items():
        assert _build_x_axis(limits, True, 0, 100)[1] == ticks


@pytest.mark.medium
@pytest.mark.parametrize("in_bytes", [False, True])
def test_a_plot_has_round_ticks_and_labels_each(in_bytes):
    pytest.importorskip("matplotlib")
    panel = PlotPanel([PlotCurve("a", [0, 8], [0, 1])], "x", "y", log_x=True, x_in_bytes=in_bytes)
    (axes,) = draw_panels([[panel]]).axes
    axes.figure.draw_without_rendering()
    for limits, ticks in TICKS.items():
        axes.set_xlim(limits)
        assert [*axes.get_xticks()] == ticks
        assert len({label.get_text() for label in axes.get_xticklabels()} - {""}) == len(ticks)
