"""The messages that tell the user what state an interrupted command has left behind. `parameters` applies them to every
command.

A procedure that knows more, as `shardkv.tools.cluster.remote.changes` does, puts its own message into its
`KeyboardInterrupt`.
"""

from __future__ import annotations

_OUTCOME_UNKNOWN_PHRASE = "it is not known whether"
_RERUN_ADVICE = "it may be partly done: `shardkv status` shows the state, and a rerun finishes it"
_MESSAGE_BY_COMMAND_NAMES = {
    (
        "put",
        "add",
        "delete",
    ): f"{_OUTCOME_UNKNOWN_PHRASE} the last write takes effect: `shardkv get` shows a key's present value",
    ("up", "down", "peer start", "peer stop", "peer kill"): "`shardkv status` shows which peers still run",
    ("peer add", "peer remove", "peer replace", "group add", "group remove"): _RERUN_ADVICE,
    ("recover", "ctrl rebuild", "ctrl renew", "upgrade"): _RERUN_ADVICE,
    (
        "ctrl join",
        "ctrl leave",
        "ctrl move",
    ): f"{_OUTCOME_UNKNOWN_PHRASE} the change has begun: `shardkv ctrl status` shows that",
    (
        "ctrl cancel",
        "ctrl forget",
    ): f"{_OUTCOME_UNKNOWN_PHRASE} the controllers have done it: `shardkv ctrl status` shows that",
    (
        "token add",
    ): f"{_OUTCOME_UNKNOWN_PHRASE} the token was made: if `shardkv token list` has it, remove it, and add it again",
    ("token remove",): f"{_OUTCOME_UNKNOWN_PHRASE} the token is revoked at all peers: run this again to find out",
    ("init",): "the files are complete if there is a cluster.toml: otherwise run it again",
    ("restore",): "the restore does not continue: a rerun with the same backup finishes it",
    ("backup",): "the backup does not continue: its file exists only if it is complete, and a stream may be cut short",
    ("inspect export", "inspect import", "inspect copy", "inspect repair"): "the copy exists only if it is complete",
}
INTERRUPT_MESSAGE_BY_COMMAND = {name: text for names, text in _MESSAGE_BY_COMMAND_NAMES.items() for name in names}

COMMANDS_EXPLAINED_ON_TIMEOUT = ("token add", "token remove", "ctrl forget", "restore")
"""The commands whose interruption message is also shown after a timeout, because the `Unavailable` that their calls
raise does not say what was done."""
