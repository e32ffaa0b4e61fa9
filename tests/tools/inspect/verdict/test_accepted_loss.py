"""What the verdict says about the size of a loss that the operator has accepted."""

import pytest

from shardkv.tools.inspect.verdict.old_disk_findings import LostKeyCount, accepted_loss_note


@pytest.mark.parametrize(("limits", "words"), [((), "have 0 keys"), (("state/ is missing",), "is not known")])
def test_zero_lost_keys_are_claimed_only_after_a_complete_search(limits, words):
    finding = accepted_loss_note(["the recovery in change 5"], LostKeyCount(0, set(), limits), over_network=False)
    assert words in finding.text
