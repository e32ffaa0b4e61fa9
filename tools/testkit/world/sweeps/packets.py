"""A sweep's points at packets and DNS lookups, and the faults that it injects there.

A packet is split only in the run that injects a fault inside it. So looking for those points changes nothing in the
other runs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

import trio

from shardkv.tools.testkit.world.net import connection_faults
from shardkv.tools.testkit.world.net.links import Links
from shardkv.tools.testkit.world.net.ports import HostNetworkStack
from shardkv.tools.testkit.world.net.tcp import TcpEndpoint
from shardkv.tools.testkit.world.sweeps.cancellable import MarkedCalls
from shardkv.tools.testkit.world.sweeps.retry_limit import RetryLimiterDuringPause
from shardkv.tools.testkit.world.sweeps.sweep_run import (
    FINE_POINT_SERIES,
    KILL_AND_PAUSE_KINDS,
    PAUSE_DURATION_S,
    SweepRun,
)

SPLIT_WRITE_HINT = "TCP may deliver a write in parts. To leave that out: world.net.conditions = LinkConditions(split=0)"
DROPPED_WRITE_HINT = (
    "The sweep dropped data that the host had written. What the host did after that write is not undone."
)
PACKET_READ_DELAY_S = 0.001
"""The time within which a program is sure to have seen a packet that has arrived, even on an asyncio loop that wakes up
late."""


class HostStopProtocol(Protocol):
    """The methods of `Host` with which a sweep stops its programs."""

    _running: bool
    _callers: int
    paused: bool

    def restart(self) -> None:
        """Kill the programs, and start them again."""

    def pause(self) -> None:
        """Pause the host's programs, as SIGSTOP does."""

    def resume(self) -> None:
        """Let the programs continue."""


class PacketPoints:
    """The hooks that offer the packets and DNS lookups of one run to the sweep run `run` as points, and inject the
    chosen fault."""

    def __init__(self, run: SweepRun, net: Links, hosts: Mapping[str, HostStopProtocol], marked: MarkedCalls) -> None:
        self._run, self._net, self._hosts, self._marked = run, net, hosts, marked
        self._breaks = tuple(kind for kind in connection_faults.BREAK_DESCRIPTIONS if kind in run.kinds)
        self._stops = tuple(kind for kind in KILL_AND_PAUSE_KINDS if kind in run.kinds)
        self._due_replies: dict[TcpEndpoint, trio.Event] = {}
        """The client endpoints that are waiting for a reply to their latest data, oldest first, each with an event that
        the reply sets."""

    def latest_unanswered_request(self, host: str) -> trio.Event | None:
        """Return the event that is set when the host named `host` replies to its latest unanswered request, or None if
        there is none."""
        due = reversed(self._due_replies.items())
        return next((reply for client, reply in due if client.remote_host.name == host), None)

    def _note_request_or_reply(self, sender: TcpEndpoint) -> None:
        if sender.is_server:
            if sender.peer is not None and sender.peer in self._due_replies:
                self._due_replies.pop(sender.peer).set()
        elif sender.remote_host is not sender.host and self._run.targets_host(sender.remote_host.name):
            self._due_replies[sender] = self._due_replies.pop(sender, trio.Event())

    def watch(self) -> None:
        """Install the network hooks that the run's kinds of fault need."""
        if self._breaks or self._stops:
            self._net._packet_watchers.append(self._between_packets)
        if self._breaks or self._stops or "cancel" in self._run.kinds:
            self._net._intercepts_data = self._before_data_arrives
        if "reset" in self._breaks:
            self._net._before_accept = self._before_accept
        if "dns-error" in self._run.kinds:
            self._net._fails_lookup = self._offer_dns_error

    # --- where the points are
    # ------------------------------------------------------------------------------------------

    def _offer_dns_error(self, asker: HostNetworkStack, target: HostNetworkStack) -> bool:
        host = self._first_swept_host(target, asker)
        if fails := bool(host and self._run.offer_fault(host, f" at a lookup of {target.name}", ("dns-error",))):
            self._run.record_fault(f"a lookup of {target.name} by {asker.name} fails")
        return fails

    def _before_accept(self, end: TcpEndpoint) -> None:
        if kind := self._offer_break(end, ("reset",), "before it is accepted", series=FINE_POINT_SERIES):
            connection_faults.break_connection(end, kind)

    def _between_packets(self, end: TcpEndpoint, when: str, is_arriving: bool) -> None:
        if self._run.struck:
            return
        if kind := self._offer_break(end, self._breaks, when):
            connection_faults.break_connection(end, kind)
        if is_arriving:  # a kill or a pause stops no packet, so the point after its arrival is enough
            return
        for host in (end.host, end.remote_host):
            if kind := self._offer_stop(host, end, when):
                self._stop(host, kind)

    def _before_data_arrives(self, sender: TcpEndpoint) -> bool:
        """Offer the points of the data that is about to arrive. Return whether a fault has taken over its delivery."""
        if "pause" in self._stops:
            self._note_request_or_reply(sender)
        if self._run.struck:
            return False
        data = f"data from {sender.host.name}"
        if self._offer_sender_stop(sender, 0, f"when {data} is about to be written"):
            return True
        for size, part in sender.packet_split_points():
            when = f"when {part} of {data} has arrived"
            for strikes in (self._offer_mid_packet_break, self._offer_sender_stop, self._offer_reader_cancel):
                if strikes(sender, size, when):
                    self._run.advice.append(SPLIT_WRITE_HINT)
                    return True
        return False

    def _first_swept_host(self, *hosts: HostNetworkStack) -> str:
        names = [host.name for host in hosts if host.name in (self._run.hosts or self._run.made)]
        self._run.active.update(names)
        return names[0] if names else ""

    # --- broken connections and cancellations
    # --------------------------------------------------------------------------

    def _offer_break(self, end: TcpEndpoint, kinds: tuple[str, ...], when: str, *, series: str = "") -> str:
        """Offer a point for breaking the connection of `end` with one of `kinds`. Return the kind that the caller must
        inject, or ""."""
        kinds = tuple(kind for kind in kinds if connection_faults.can_break_at_a_packet(end, kind))
        if not kinds or not (host := self._first_swept_host(end.host, end.remote_host)):
            return ""
        if kind := self._run.offer_fault(host, f" {when}", kinds, series=series):
            self._run.record_fault(f"{connection_faults.describe_break(end, kind)}, {when}")
        return kind

    def _offer_mid_packet_break(self, sender: TcpEndpoint, size: int, when: str) -> bool:
        if kind := self._offer_break(sender, self._breaks, when, series=FINE_POINT_SERIES):
            sender.stall_after(size)
            connection_faults.break_connection(sender, kind)
            sender.send_stalled()  # on a silent connection it gets lost, and TCP begins to wait
        return bool(kind)

    def _offer_reader_cancel(self, sender: TcpEndpoint, size: int, when: str) -> bool:
        for call in self._marked.open_on_host(sender.remote_host.name):
            if call._is_chosen(when, series=FINE_POINT_SERIES):
                sender.stall_after(size)
                self._net._clock.later(PACKET_READ_DELAY_S, call._cancel_if_it_awaits)
                self._net._clock.later(PACKET_READ_DELAY_S, sender.send_stalled)
                return True
        return False

    # --- kills and pauses
    # ----------------------------------------------------------------------------------------------

    def _offer_stop(self, host: HostNetworkStack, end: TcpEndpoint, when: str, *, series: str = "") -> str:
        """Offer a point for killing or pausing the programs of `host`. Return "kill" or "pause" if the caller must do
        that, or else ""."""
        if not self._stops or end.host is end.remote_host or host.name not in self._run.made:
            return ""
        processes = self._hosts[host.name]
        if not processes._running or processes.paused or not self._first_swept_host(host):
            return ""
        if kind := self._run.offer_fault(host.name, f" {when}", self._stops, series=series):
            effect = "is killed and restarted" if kind == "kill" else f"is paused for {PAUSE_DURATION_S:g} s"
            other = end.remote_host if host is end.host else end.host
            self._run.record_fault(f"{host.name} {effect}, at its connection with {other.name}, {when}")
        return kind

    def _offer_sender_stop(self, sender: TcpEndpoint, size: int, when: str) -> bool:
        """Offer to kill or pause `sender`'s host as if it had written only `[:size]` of its next packet. Return whether
        that was done."""
        if not (kind := self._offer_stop(sender.host, sender, when, series=FINE_POINT_SERIES if size else "")):
            return False
        sender.stall_after(size)
        if kind == "kill":
            sender.drop_stalled_data()
            self._run.advice.append(DROPPED_WRITE_HINT)
        self._stop(sender.host, kind, afterwards=sender.send_stalled)
        return True

    def _stop(self, host: HostNetworkStack, kind: str, afterwards: Callable[[], None] = lambda: None) -> None:
        processes = self._hosts[host.name]
        if kind == "kill":
            processes.restart()
            afterwards()
        else:
            processes.pause()
            self._net._packet_watchers.append(
                RetryLimiterDuringPause(self._run, host, self._net._clock.now + PAUSE_DURATION_S)
            )
            self._net._clock.later(PAUSE_DURATION_S, partial(self._end_pause, processes, afterwards))

    def _end_pause(self, processes: HostStopProtocol, afterwards: Callable[[], None]) -> None:
        self._run.outlasts_pause = not self._run.has_ended
        processes.resume()
        afterwards()
