"""A limit on the retries during a sweep's pause.

A paused host still accepts connections, and serves all of them when it continues. A client that retries once a second
leaves it 65 requests. If a server in between starts a retry loop for each of those, its backend gets over 2,000, and
the run takes seconds instead of milliseconds.

So once such *relays*, the hosts that have themselves accepted a connection during the pause, have dialled the paused
host too often, every relay that opens a connection is held back until shortly before the pause ends. The pause keeps
its length, and the paused host still finds both abandoned and live requests. Plain clients keep all their retries,
which are cheap and may overflow a queue. Only a pause that has passed, and is repeated for a later power cut, counts
and holds back every host.

Holding a host back is a fault that the test has not asked for, and `--sim-points` never does it. So the sweep reports a
failure of such a run only if the test also fails without the limit.
"""

from __future__ import annotations

from dataclasses import dataclass

from shardkv.tools.testkit.world.net.ports import HostNetworkStack
from shardkv.tools.testkit.world.net.tcp import TcpEndpoint
from shardkv.tools.testkit.world.sweeps.sweep_run import PAUSE_DURATION_S, SweepRun

RETRY_RELEASE_LEAD_TIME_S = 2.0
"""How long before the end of a pause the held-back hosts are released, so that a live request is waiting when it
ends."""


@dataclass
class RetryLimiterDuringPause:
    """The packet watcher that enforces `SweepRun.most_retries` for a pause that ends at `end_s`."""

    run: SweepRun
    paused: HostNetworkStack
    end_s: float

    def __call__(self, end: TcpEndpoint, when: str, is_arriving: bool) -> None:
        """Count a packet if it opens a connection, and hold its host back if there were too many."""
        release_s = self.end_s - RETRY_RELEASE_LEAD_TIME_S
        if end.connected or end.host is self.paused or end.net._clock.now >= release_s:
            return
        run, is_retry = self.run, end.remote_host is self.paused
        is_relay = end.host.last_accept_s >= self.end_s - PAUSE_DURATION_S
        run.retries += is_retry
        run.relayed_retries += is_retry and is_relay
        if run.most_retries is None or (run.limits_only_relays and not is_relay):
            return
        if (run.relayed_retries if run.limits_only_relays else run.retries) > run.most_retries:
            run.has_held_retries = True
            end.host.latency.wait_until(release_s)
