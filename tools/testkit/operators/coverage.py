"""The methods and records of the controllers that the operators leave out, each with the reason.

A test requires that a churn uses all others, so a new method or record cannot go untested without a decision.
"""

from __future__ import annotations

from shardkv.ctrler.config_store import GIVEN_UP_KEY_PREFIX
from shardkv.ctrler.first_change import RESTORE_IN_PROGRESS_KEY
from shardkv.ctrler.methods import ControllerMethod
from shardkv.ctrler.repairs import REPAIRS_KEY

_AFTER_A_DISASTER = "it follows the loss of a group's data, which `shardkv simulate` stages in a phase of its own"

METHODS_LEFT_OUT = frozendict(
    {
        ControllerMethod.INIT: "it only makes the first configuration, which the cluster has already",
        ControllerMethod.UPGRADE: "a level cannot be lowered again, and a test's cluster has the highest",
        ControllerMethod.FORGET: "it leaves old copies of shards at a group, which the last check must not find",
        ControllerMethod.MEMBERS: "the leaders of the groups call it by themselves",
        ControllerMethod.REBUILD: _AFTER_A_DISASTER,
        ControllerMethod.RETIRE: _AFTER_A_DISASTER,
        ControllerMethod.RECOVER: _AFTER_A_DISASTER,
        ControllerMethod.PASS_ON: _AFTER_A_DISASTER,
    }
)
RECORDS_LEFT_OUT = frozendict(
    {
        GIVEN_UP_KEY_PREFIX: "only a cancel that accepts the loss of writes stores it, and a test's keys must stay",
        REPAIRS_KEY: _AFTER_A_DISASTER,
        RESTORE_IN_PROGRESS_KEY: "only a new cluster that is restored from a backup has it",
    }
)
