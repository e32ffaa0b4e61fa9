"""The HTML page of a benchmark's report: the machine, the charts and the tables."""

from __future__ import annotations

from collections.abc import Sequence

from shardkv.tools.bench.report import Report
from shardkv.tools.common.page import Chart, Grid, Page


def render_report_page(report: Report, grids: Sequence[Grid], charts: Sequence[Chart]) -> str:
    """Return the HTML page for `report`, with its `charts` and the tables `grids`."""
    text = f"shardkv {report.version}. {report.machine_text()}. {report.probe_text()}. {report.seconds:.0f} s."
    return Page(f"shardkv bench {report.command}", [*charts, *grids], text, findings=report.warnings).html()
