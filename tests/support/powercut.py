"""Run the power cut tests as a command."""

from __future__ import annotations

import json
from typing import Any

from click.testing import CliRunner

from tests.powercut.__main__ import powercut as command


def powercut(*arguments: str) -> tuple[int, list[dict[str, Any]]]:
    result = CliRunner().invoke(command, [*arguments, "--json"])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.output
    return result.exit_code, [json.loads(line) for line in result.stdout.splitlines()]
