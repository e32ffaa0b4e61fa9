"""What the runs of a sweep share besides the user's modules: pytest's nodes, wider fixtures, loggers and threads."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from shardkv.tools.common.user_code import is_user_module
from shardkv.tools.pytest_plugin.items import is_plugin_fixture, state_of

_SETUP_METHOD_FIXTURES = ("_xunit_", "_unittest_")
"""The prefixes of the fixtures in which pytest calls the user's `setup_module`, `setUpClass` and the like."""
_THREADS_THAT_FORKS_CAN_LACK = ("shardkv", "pytest_timeout", "Trio thread")
"""The prefixes of their names. A forked client and Trio start threads of their own."""
_ITEMS_OWN_ATTRIBUTES = ("funcargs", "user_properties")
"""The public attributes of a test that each run gets anew."""


def wider_fixtures(item: pytest.Item) -> dict[str, Any]:
    """Return the user's fixtures of a wider scope than the function that the runs so far have used, by name."""
    return {
        fixture.argname: fixture
        for fixture in state_of(item).used_fixtures
        if fixture.scope != "function" and not is_plugin_fixture(fixture) and not _is_pytests_fixture(fixture)
    }


def _is_pytests_fixture(fixture: Any) -> bool:
    module = str(getattr(fixture.func, "__module__", ""))
    return module.startswith("_pytest.") and not fixture.argname.startswith(_SETUP_METHOD_FIXTURES)


def foreign_thread() -> str:
    """Return the name of a running thread that a run might wait for in vain, because a fork lacks it, or ""."""
    names = (thread.name for thread in threading.enumerate() if thread is not threading.current_thread())
    return next((name for name in names if not name.startswith(_THREADS_THAT_FORKS_CAN_LACK)), "")


class SharedState:
    """The further variables of the runs of `item`. Each iteration yields their names and their present values."""

    def __init__(self, item: Any) -> None:
        self._item, self._nodes = item, item.listchain()
        variables = (vars(module).items() for module in list(sys.modules.values()) if is_user_module(module))
        # pytest and its plugins keep things in a node's stash that are new in each run.
        self._keys = {name: key for pairs in variables for name, key in pairs if type(key) is pytest.StashKey}
        self._constants = list(self._find_constants())

    def _find_constants(self) -> Iterator[tuple[str, object]]:
        """Yield the objects that stay the same, although a run may change what they hold."""
        item = self._item
        yield "a parameter of the test", getattr(getattr(item, "callspec", None), "params", None)
        yield "an argument of a marker", [(mark.args, mark.kwargs) for mark in item.iter_markers()]
        yield "the finalizers of its class, module or session", item.session._setupstate.stack
        yield "`config.stash`", vars(item.config).get("stash")  # which also has pytest's unraisable exceptions
        yield "sys.path", sys.path
        for name, fixture in wider_fixtures(item).items():
            yield f"the fixture `{name}`", fixture.cached_result
        for fixture in state_of(item).used_fixtures:  # its module has only pytest's wrapper
            yield f"the function of the fixture `{fixture.argname}`", fixture.func
        for name, plugin in item.config.pluginmanager.list_name_plugin():
            if is_user_module(sys.modules.get(type(plugin).__module__)):
                yield f"the plugin {name}", plugin
            elif type(plugin).__name__ == "LogXML":
                yield "the properties of the test suite", plugin.global_properties

    def __iter__(self) -> Iterator[tuple[str, object]]:
        yield from self._constants
        for node in (self._item.config, *self._nodes):
            owner = f"pytest's {type(node).__name__}"
            for name, value in vars(node).items():
                if self._is_shared(node, name, value):
                    yield f"`{name}` of {owner}", value
            for name, key in self._keys.items():
                value = node.stash.get(key, None)
                if node is not self._item or not _holds_reports(value):
                    yield f"`stash[{name}]` of {owner}", value
        yield from _logger_settings()

    def _is_shared(self, node: object, name: str, value: object) -> bool:
        if name == "stash" or (name.startswith("_") and name.endswith("cache")):
            return False
        # Plugins keep their own things in the test's node.
        is_per_run = name.startswith("_") or name in _ITEMS_OWN_ATTRIBUTES or _holds_reports(value)
        return node is not self._item or not (is_per_run or callable(value))


def _holds_reports(value: object) -> bool:
    """Return whether `value` is where a hook keeps the reports of the current run for fixtures, as pytest advises."""
    return set(map(type, value.values() if type(value) is dict else [value])) == {pytest.TestReport}


def _logger_settings() -> Iterator[tuple[str, object]]:
    """Yield what has been set on loggers. A new logger without settings is no change."""
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        if isinstance(logger, logging.Logger):
            # pytest adds its handlers for each phase.
            handlers = [one for one in logger.handlers if not type(one).__module__.startswith("_pytest.")]
            settings = (logger.level, logger.disabled, not logger.propagate, *logger.filters, *handlers)
            label = f"the logger `{logger.name}`"
            yield from ((label, one) for one in settings if one)
