"""`shardkv token`: the commands that create, list and revoke a cluster's authentication tokens."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from shardkv.tools.cli.common import (
    FullHelpGroup,
    client_options,
    print_json,
    resolve_addresses_and_token,
    run_with_cluster,
)
from shardkv.tools.cli.ctrl import ask_controllers
from shardkv.tools.cli.streams import OutputLost, make_output_private
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_OUTCOME_UNKNOWN, fail, warn
from shardkv.tools.common.words import join_words

if TYPE_CHECKING:
    from shardkv.tools.cluster.remote.running import RunningCluster

TOKEN_ROLES = ("read", "write", "admin")
CONTROLLER_TIMEOUT_S = 10.0
"""The default timeout for a call to the controllers."""


@click.group(cls=FullHelpGroup)
def token() -> None:
    """Manage authentication tokens.

    Commands use the admin token in the cluster directory's admin.token by default. Give each program or person a
    separate token with the least privilege needed, to be set as SHARDKV_TOKEN.

    \b
    Example: shardkv token add shop --role write
    """


@token.command()
@click.argument("name")
@click.option(
    "--role", type=click.Choice(TOKEN_ROLES), default="write", show_default=True, help="The token's permissions."
)
@client_options
def add(name: str, role: str, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Create a token and print it. It is shown only once.

    A file to which the output is redirected is made private first. If its mode cannot be changed, it is refused if all
    users may read it, but not if only its group may.

    The role `read` allows reading keys, and `write` also writing them. `admin` allows everything else too: stopping
    peers, changing the configuration, reading disks, and managing tokens.

    \b
    Example: shardkv token add shop --role write
    --json: name, role, token.
    """
    from shardkv.raftlog.net.access import Role
    from shardkv.tools.cluster.files.settings import new_token
    from shardkv.tools.cluster.remote.peer_calls import running_peer_rows, wait_until_token_accepted

    known = resolve_addresses_and_token(folder, connect)
    make_output_private()
    made = new_token(None if known.token is None else known.token.encrypt)

    async def work(cluster: RunningCluster) -> list[str]:
        await cluster.controllers.grant(name, made, Role[role.upper()], deadline_s=deadline or CONTROLLER_TIMEOUT_S)
        peers = {row["address"]: row["name"] for row in running_peer_rows(await cluster.peers())}
        return [peers[address] for address in await wait_until_token_accepted(made, peers)]

    rejecting = run_with_cluster(known, work)
    try:
        print_json({"name": name, "role": role, "token": made.text}) if as_json else click.echo(made.text)
    except OutputLost as error:
        fail(
            f"the token {name} was made, but {error}: revoke it with `shardkv token remove`, and add it again",
            EXIT_OUTCOME_UNKNOWN,
        )
    if rejecting:
        warn(
            f"the token is not yet accepted by {join_words(rejecting)}. "
            "A peer learns of new tokens from the controllers: check that it can reach them"
        )


@token.command(name="list")
@client_options
def list_(folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """List the tokens by name. The token in admin.token is not listed.

    \b
    Example: shardkv token list
    --json: an object per token: name role made_ms.
    """
    for grant in ask_controllers(
        folder, connect, lambda client: client.tokens(deadline_s=deadline or CONTROLLER_TIMEOUT_S)
    ):
        if as_json:
            print_json({"name": grant.name, "role": grant.role.name.lower(), "made_ms": grant.made_ms})
        else:
            made = datetime.fromtimestamp(grant.made_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M")
            click.echo(f"{grant.name}  {grant.role.name.lower()}  {made}")


@token.command()
@click.argument("name")
@client_options
def remove(name: str, folder: Path, connect: str | None, deadline: float | None, as_json: bool) -> None:
    """Revoke a token, and wait until all peers in service reject it and have closed its connections.

    Those are the controllers, the peers of the groups in the configuration, and any other peer that answers.

    Exit code 4: the token is revoked, but the named peers have not confirmed that. Run the command again to see whether
    they know by now: it then exits with 1, as for any name that no token has.

    \b
    Example: shardkv token remove shop
    --json: name.
    """
    from shardkv.tools.cluster.remote.tokens import revoke_token

    existed, unconfirmed = run_with_cluster(
        resolve_addresses_and_token(folder, connect),
        lambda cluster: revoke_token(cluster, name, deadline or CONTROLLER_TIMEOUT_S),
        blocks=False,
    )
    missing = f"there is no token {name!r:.80}"
    if unconfirmed:
        state = f"{name} is revoked, but it" if existed else f"{missing}, but a revoked token"
        fail(f"{state} may still work at {unconfirmed}", EXIT_OUTCOME_UNKNOWN)
    if not existed:  # a mistyped name must not pass for a revocation
        fail(f"{missing}, and all peers in service reject the revoked ones", EXIT_NEGATIVE)
    if as_json:
        print_json({"name": name})
    else:
        click.echo(f"{name} is revoked")
