"""The values of `shared`, as parameters of a test."""

import pytest

MODES = [pytest.param(False, id="exclusive"), pytest.param(True, id="shared", marks=pytest.mark.linux("shared=True"))]
