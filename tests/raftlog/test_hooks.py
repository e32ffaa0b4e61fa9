"""A misspelled hook is an error in our own state machines, and users' machines may use the hooks' names."""

import pytest

from shardkv.raftlog.hooks import hooks_of

HOOKS = {"_alarm_checks_time": True, "_knows": lambda *_: True, "_state_replaced": lambda _: None}


def machine(module, members):
    return type("Machine", (), {"__module__": module, **members})()


def misspelled(hook):
    return {f"{name}s" if name == hook else name: value for name, value in HOOKS.items()}


@pytest.mark.parametrize("hook", HOOKS)
def test_a_misspelled_hook_of_our_own_machine_is_an_error(hook):
    with pytest.raises(TypeError, match=f"Machine has some hooks of a state machine, but not {hook}$"):
        hooks_of(machine("shardkv.machine.new", misspelled(hook)))


@pytest.mark.parametrize("hook", HOOKS)
def test_a_machine_of_a_user_may_have_members_with_the_names_of_hooks(hook):
    assert hooks_of(machine("shardkv_counter", misspelled(hook))) is None


def test_our_own_machine_may_have_all_hooks_or_none():
    complete = machine("shardkv.machine.new", HOOKS)
    assert hooks_of(complete) is complete
    assert hooks_of(machine("shardkv.machine.new", {})) is None
