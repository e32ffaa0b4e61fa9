"""The measurement of applying puts runs, and measures both of its parts."""

from pathlib import Path

from tests.measure.applying import BATCH, measure


def test_a_put_is_applied_and_written_to_the_disk(tmp_path: Path) -> None:
    assert all(seconds > 0 for seconds in measure(tmp_path, 100, 10, 0.0, 2 * BATCH))
