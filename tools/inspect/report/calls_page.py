"""The calls of a failed test's own clients on its page, beside what the logs made of them."""

from __future__ import annotations

from shardkv.tools.common.client_calls import CallEffects
from shardkv.tools.common.page import Page
from shardkv.tools.inspect.cluster.scenario_record import ScenarioRecord


def page_with_calls(page: Page, record: ScenarioRecord, effects: CallEffects) -> Page:
    """Add the calls in `record` to the page of its failed test."""
    return page
