"""A program that reaches its state through a lazy import, and has annotations that cannot be evaluated."""

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

LAZY_IMPORTS = {
    "lazy from lazy_shop.state import ORDERS": "ORDERS",
    "lazy from lazy_shop import state": "state.ORDERS",
    "lazy import lazy_shop.state": "lazy_shop.state.ORDERS",
}
"""For each form of the import, how the program names its list."""
PROGRAM = """
{statement}
lazy import not_installed

ON_WINDOWS = False

async def order():
    {orders}.append(1)

async def look(returned: OnlyForTypeCheckers = False):
    assert len({orders}) >= 0 or not_installed.count()

def orders():
    return {orders}

async def on_windows():
    return ON_WINDOWS and {orders}

async def annotate():
    def size(orders: {orders}):
        pass
"""


@contextmanager
def lazy_program(folder: Path, statement: str, state: str = "ORDERS = []") -> Iterator[ModuleType]:
    """Write the program into `folder` and import it. The module of `ORDERS`, whose text is `state`, is not
    imported yet."""
    (folder / "lazy_shop").mkdir()
    (folder / "lazy_shop/__init__.py").touch()
    (folder / "lazy_shop/state.py").write_text(state)
    (folder / "lazy_main.py").write_text(PROGRAM.format(statement=statement, orders=LAZY_IMPORTS[statement]))
    sys.path.insert(0, str(folder))
    try:
        yield importlib.import_module("lazy_main")
    finally:
        sys.path.remove(str(folder))
        for name in ("lazy_main", "lazy_shop", "lazy_shop.state"):
            sys.modules.pop(name, None)
