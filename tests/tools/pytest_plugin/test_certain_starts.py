"""Which starts of a cluster count as unconditional."""

import functools
import runpy
from textwrap import indent

import pytest

from shardkv.tools.pytest_plugin.certain_starts import always_starts

FACTORY = object()
START = "async with start(groups=1) as cluster: pass"
ARGUMENTS = {"start": FACTORY, "other": object()}


def method_with(body, folder):
    file = folder / "suite.py"
    file.write_text(f"class Test:\n  @staticmethod\n  async def test(start, other):\n{indent(body, '    ')}\n")
    return runpy.run_path(str(file))["Test"].test


@pytest.mark.parametrize(
    "body",
    [
        START,
        "async with other(), start(): pass",
        f"with a:\n async with b:\n  try:\n   {START}\n  except E: return",
        f"try:\n {START}\nexcept* E: pass",
        f"if a: pytest.skip()\n{START}\nreturn",
        f"def helper(): return 1\n{START}",
        "async with AsyncExitStack() as stack:\n cluster = await stack.enter_async_context(start())",
    ],
)
def test_a_start_within_nothing_but_with_and_try_is_unconditional(tmp_path, body):
    assert always_starts(method_with(body, tmp_path), ARGUMENTS, FACTORY)


@pytest.mark.parametrize(
    "body",
    [
        f"if a:\n {START}",
        f"for a in b:\n {START}",
        f"while a:\n {START}",
        f"match a:\n case _:\n  {START}",
        f"try: a\nexcept E:\n {START}",
        f"try: a\nexcept E: pass\nelse:\n {START}",
        f"try: a\nfinally:\n {START}",
        f"async def helper():\n {START}",
        f"if a: return\n{START}",
        f"try: a\nexcept E: return\n{START}",
        f"with a:\n if b: return\n {START}",
        f"with a:\n if b: return\n{START}",
        "async with (start() if a else b): pass",
        "a or await stack.enter_async_context(start())",
        "later = start()",
        "async with other(): pass",
        f"start = other\n{START}",
    ],
)
def test_any_other_start_is_not(tmp_path, body):
    assert not always_starts(method_with(body, tmp_path), ARGUMENTS, FACTORY)


def test_a_decorator_or_an_odd_string_does_not_hide_the_start(tmp_path):
    file = tmp_path / "suite.py"
    file.write_text(f"class Test:\n  async def test(start):\n    '''\n\\d'''\n    {START}\n")
    with pytest.warns((DeprecationWarning, SyntaxWarning), match="invalid escape"):
        test = runpy.run_path(str(file))["Test"].test
    assert always_starts(functools.wraps(test)(lambda: None), ARGUMENTS, FACTORY)


def test_a_function_without_source_is_not_certain(tmp_path):
    test = method_with(f"without_source()\n{START}", tmp_path)
    (tmp_path / "suite.py").unlink()
    assert not any(always_starts(function, ARGUMENTS, FACTORY) for function in (test, None, print))
