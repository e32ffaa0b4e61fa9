"""Test your own programs under crashes and network failures, with pytest.

`docs/index.md` says which tool is for what, and names the pages that lead from the installation to the first tests.

The fixtures are there as soon as shardkv is installed, without an import:

    world              a `World`: a simulated network for any Trio program
    shardkv_sim        a `Simulation`: runs your test in a simulated world, in virtual time, from a seed
    shardkv_seed       the seed
    shardkv_both       a `ClusterFactory`: runs your test on real and on simulated peers, each time with a `Cluster`
    shardkv_cluster    starts a cluster of real processes, a `ProcessCluster`, which ends with the test; with your own state
                       machine it is a `ProcessGroup`

For a function that writes files:

    check_crashes      cut the power at each of its file calls, and check each state that the disk can be left in

In a simulated network:

    World              makes hosts, injects faults, and runs a test
    Host               a simulated host: it can crash, pause, and have a wrong clock
    LinkConditions     latency, bandwidth and loss; `world.net`, a `Network`, has them for all links, and cuts links
    HostCrashed, NotSimulated    the errors

In a simulated cluster, a `SimWorld` (the functions also work in a `World`):

    start_cluster      a cluster with the key/value service, for tests of client code; returns a `SimCluster`
    start_group        a group of peers that run your own state machine; returns a `SimGroup`, with `GroupClient`s
    SimpleMachine      the base class for a state machine; `WriteTxn` and `ReadTxn` are how it sees its tables
    inject_faults      random crashes, pauses, losses and network cuts
    settle             end all faults, and wait until all peers are up to date
    check_peers        check that the peers agree
    NetConditions, DiskConditions    how slow and unreliable the network and the disks are

Both kinds of cluster have the calls of `Cluster` (`docs/reference/cluster-tests.md`). Its `workload` adds clients that
check the cluster, the `CheckingClients`. The calls raise:

    ClusterError       there is no such peer or point, or the cluster is not in the state that the call needs
    ProcessError       a real process did not start, or did not end

With real processes, for longer runs:

    run_chaos          run a `ChaosPlan`: random faults while clients use servers; returns a `ChaosOutcome`
    System             the base class for servers of your own; their processes are `Member`s
    Workload           the base class for what the clients do; its methods get a `LoadClient`

Anywhere:

    check_machine      check that a state machine is deterministic, without a cluster
    History            a record of what clients asked, and what they were told: it consists of `Op`s
    check_history      check that a history is linearizable; raises `HistoryBroken`
    Model              the base class for a model of your own: what an object does
    VersionedModel, RegisterModel, CounterModel, SetModel, QueueModel, LockModel    the models that are there
    AppendModel        lists that transactions append to and read
"""

from __future__ import annotations

# Not on first use: a world takes the functions that it finds at its import for the real ones, also a test's patches.
from shardkv.store.engine import ReadTxn, WriteTxn
from shardkv.tools.chaos.load import LoadClient, Workload
from shardkv.tools.chaos.outcome import ChaosOutcome, ChaosPlan
from shardkv.tools.chaos.run import run_chaos
from shardkv.tools.chaos.system import Member, System
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.processes import ProcessError
from shardkv.tools.testkit.check_crashes.entry import check_crashes
from shardkv.tools.testkit.harness.cluster import Cluster
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster
from shardkv.tools.testkit.harness.workload import CheckingClients
from shardkv.tools.testkit.history.history import History, Op
from shardkv.tools.testkit.history.linearizability import HistoryBroken, VersionedModel, check_history
from shardkv.tools.testkit.history.models import CounterModel, LockModel, QueueModel, RegisterModel, SetModel
from shardkv.tools.testkit.history.search import Model
from shardkv.tools.testkit.history.transactions import AppendModel
from shardkv.tools.testkit.sim_cluster.both import ClusterFactory
from shardkv.tools.testkit.sim_cluster.checks import check_peers, settle
from shardkv.tools.testkit.sim_cluster.client import GroupClient
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.faults import inject_faults
from shardkv.tools.testkit.sim_cluster.group import SimGroup, start_group
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import Simulation, SimWorld
from shardkv.tools.testkit.state_machines.determinism import check_machine
from shardkv.tools.testkit.state_machines.machine_cluster import ProcessGroup
from shardkv.tools.testkit.state_machines.simple_machine import SimpleMachine
from shardkv.tools.testkit.world import Host, HostCrashed, LinkConditions, Network, NotSimulated, World

__all__ = [
    "AppendModel",
    "ChaosOutcome",
    "ChaosPlan",
    "CheckingClients",
    "Cluster",
    "ClusterError",
    "ClusterFactory",
    "CounterModel",
    "DiskConditions",
    "GroupClient",
    "History",
    "HistoryBroken",
    "Host",
    "HostCrashed",
    "LinkConditions",
    "LoadClient",
    "LockModel",
    "Member",
    "Model",
    "NetConditions",
    "Network",
    "NotSimulated",
    "Op",
    "ProcessCluster",
    "ProcessError",
    "ProcessGroup",
    "QueueModel",
    "ReadTxn",
    "RegisterModel",
    "SetModel",
    "SimCluster",
    "SimGroup",
    "SimWorld",
    "SimpleMachine",
    "Simulation",
    "System",
    "VersionedModel",
    "Workload",
    "World",
    "WriteTxn",
    "check_crashes",
    "check_history",
    "check_machine",
    "check_peers",
    "inject_faults",
    "run_chaos",
    "settle",
    "start_cluster",
    "start_group",
]
