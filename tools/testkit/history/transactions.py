"""The isolation checker for transactions that append to lists and read them.

A list shows the order in which its elements were appended. So a single read reveals which transaction wrote before
which, and the transactions form a dependency graph. This is the idea of Elle (Kingsbury and Alvaro, 2020). The kinds of
edge from A to B are:

    ww    A appended to a list before B did
    wr    A appended something that B read
    rw    A read a list without seeing what B appended
    rt    A ended before B began

No serial order explains a cycle in this graph. The anomalies have Adya's names:

    G0          a cycle of only ww: the writes of two transactions are interleaved
    G1a         a read saw what an aborted transaction had appended
    G1b         a read saw an intermediate state of another transaction
    G1c         a cycle of ww and wr: information flows in a circle
    G-single    a cycle with one rw: for example a lost update, or a read that saw half of a transaction
    G2          a cycle with several rw: for example write skew

Snapshot isolation allows only cycles with two consecutive rw edges (Cerone and Gotsman, 2016). So at that level a G2 is
examined again, and is "G-nonadjacent" if its transactions also form a cycle without such a pair, as in a long fork.

If the cycle needs an rt edge, the name ends in "-realtime". A transaction with an unknown outcome counts as committed
if a read has seen what it appended.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from shardkv.tools.testkit.history.history import FOREVER, NOT_TOLD, Op, format_value, to_hashable
from shardkv.tools.testkit.history.search import MAX_SEARCH_STEPS_PER_KEY, KeyVerdict, Model, Verdict

FORBIDDEN_ANOMALIES = {
    "read uncommitted": ("G0",),
    "read committed": ("G0", "G1a", "G1b", "G1c"),
    "snapshot isolation": ("G0", "G1a", "G1b", "G1c", "G-single", "G-nonadjacent"),
    "serializable": ("G0", "G1a", "G1b", "G1c", "G-single", "G2"),
}
"""The anomalies that each isolation level forbids. "strict serializable" is not listed: it forbids all, including
real-time ones."""
ALWAYS_FORBIDDEN_ANOMALIES = ("internal", "impossible read")
"""The anomalies that no isolation level allows. If one occurs, the dependency graph is meaningless and is not built."""

CYCLE_PATTERNS = (
    ("G0", "ww", ("ww",)),
    ("G1c", "wr", ("ww", "wr")),
    ("G-single", "rw", ("ww", "wr")),
    ("G2", "rw", ("ww", "wr", "rw")),
)
"""The kinds of cycle to look for, worst first: the anomaly's name, the kind of one required edge, and the kinds allowed
for the rest."""

MAX_REPORTED_ANOMALIES = 10
"""The maximum number of anomalies in a verdict."""
MAX_VISITED_EDGES = 2_000_000
"""After following this many edges, one call of `_find_cycle` tries no further starting edge."""


class Step(NamedTuple):
    """A step of a transaction: `found` is what it read, or None if it appended `element`."""

    key: Any
    element: Any = None
    found: tuple[Any, ...] | None = None


class ListRead(NamedTuple):
    """A read of a list by transaction `number`. The first `others` elements are those that it had not appended
    itself."""

    number: int
    key: Any
    found: tuple[Any, ...]
    others: int


class Edge(NamedTuple):
    """An edge of the dependency graph to the later node `to`. `key` is the list that proves the dependency.

    An edge that leaves a helper node (a *moment*) has an empty `kind`.
    """

    to: int
    kind: str = ""
    key: Any = None


class Anomaly(NamedTuple):
    """An isolation violation, such as "G1c". The sentences in `why` refer to the transactions in `ops` as 1, 2, and so
    on."""

    name: str
    ops: tuple[Op, ...]
    why: tuple[str, ...]


class AppendModel(Model):
    """Lists that transactions append to and read. The operation is "txn". Its value is a list of steps: ["append",
    LIST, ELEMENT] or ["r", LIST, null]. The answer has the same steps, with what was read instead of null.

    No element may be appended to a list twice. `initial` has the elements that lists have at the beginning, and
    `isolation` is what the transactions should be: "read uncommitted", "read committed", "snapshot isolation",
    "serializable" or "strict serializable".
    """

    ops = ("txn",)

    def __init__(
        self, initial: Mapping[Any, Iterable[Any]] | None = None, isolation: str = "strict serializable"
    ) -> None:
        super().__init__()
        self.initial = {to_hashable(key): to_hashable(list(elements)) for key, elements in (initial or {}).items()}
        if isolation not in (*FORBIDDEN_ANOMALIES, "strict serializable"):
            raise ValueError(
                f"isolation is one of {', '.join((*FORBIDDEN_ANOMALIES, 'strict serializable'))}, not {isolation!r}"
            )
        self._rule = isolation

    def _has_answer(self, op: Op) -> bool:
        """Return whether the transaction `op` has a read with a known result. Only reads reveal an order."""
        return any(step.found is not None for step in parse_steps(op))

    def _normalize_file_op(self, op: Op) -> Op:
        if op.result != "ok" or not op.value:
            return op  # only a success has an answer, and a file may give the steps in the answer alone
        asked = parse_steps(replace(op, answer=op.value))  # as an answer, so that `parse_steps` keeps the reads
        if op.answer is NOT_TOLD:
            # A request has null in its reads. Elements there are a result in the wrong field.
            if any(step.found for step in asked):
                raise ValueError("what a read has in value would not be checked: put what it returned into answer")
        elif _steps_that_append(asked) != _steps_that_append(parse_steps(op)):
            # Only the answer's steps are checked, so an append that it lacks would be missed.
            raise ValueError("the answer of a transaction has other appends than its value")
        return op

    def _unchecked_detail(self, op: Op) -> str:
        return (
            "the keys of transactions: lists of one name are the same list" if op.key else super()._unchecked_detail(op)
        )

    def _judge(self, history: Iterable[Op], *, steps_max: int = MAX_SEARCH_STEPS_PER_KEY) -> Verdict:
        """Check all transactions together. Raises `ValueError` if an element was appended twice."""
        transactions = _Transactions([*map(_with_outcome_from_server_logs, history)], self.initial)
        forbidden = FORBIDDEN_ANOMALIES.get(self._rule)
        count = len(transactions.ops)
        found = [
            KeyVerdict(self, b"", "illegal", count, stuck=one.ops, conflict=one.ops, why=(one.name, *one.why))
            for one in transactions.anomalies(self._rule)
            if forbidden is None or one.name in (*forbidden, *ALWAYS_FORBIDDEN_ANOMALIES)
        ]
        return Verdict(found[:MAX_REPORTED_ANOMALIES] or [KeyVerdict(self, b"", "ok", count)])


def _steps_that_append(steps: Iterable[Step]) -> list[Step]:
    return [step for step in steps if step.found is None]


def _with_outcome_from_server_logs(op: Op) -> Op:
    """Return `op` with an unknown outcome replaced by what the servers' logs show (`op.happened`), if they show
    anything.

    An operation that did happen may have done so at any time after its start.
    """
    if op.result != "maybe" or op.happened is None:
        return op
    return replace(op, result="ok", end=FOREVER) if op.happened else replace(op, result="failed")


def parse_steps(op: Op) -> list[Step]:
    """Parse the steps of a transaction. Reads whose result nobody knows are left out. Raises `ValueError`."""
    steps: list[Step] = []
    has_answer = op.result == "ok" and op.answer is not NOT_TOLD
    for step in (op.answer if has_answer else op.value) or ():
        match step:
            case ("append", key, element):
                steps.append(Step(key, element))
            case ("r" | "read", key, None | tuple() as found):
                if has_answer:
                    steps.append(Step(key, None, found or ()))
            case _:
                raise ValueError(
                    f'a step is ["append", LIST, ELEMENT] or ["r", LIST, ELEMENTS], not {format_value(step)}: {op}'
                )
    return steps


class _Transactions:
    """The parsed transactions of a history, with indexes of who appended and who read each element."""

    def __init__(self, ops: Sequence[Op], initial: Mapping[Any, tuple[Any, ...]]) -> None:
        self.ops = ops
        self.steps = [parse_steps(op) for op in ops]
        self.initial = initial
        self.longest: dict[Any, tuple[Any, ...]] = dict(initial)
        """For each list, the longest value that any transaction has read, or else its initial value."""
        self.reader: dict[Any, int] = {}
        """For each list, the number of the transaction that read its value in `longest`."""
        self.writer: dict[tuple[Any, Any], int] = {}
        """For each (list, element), the number of the transaction that appended it."""
        self.last: dict[tuple[int, Any], Any] = {}
        """For each (transaction number, list), the last element that the transaction appended to the list."""
        self.previous: dict[tuple[Any, Any], Any] = {}
        """For each (list, element), the element that the same transaction had appended to that list just before, if
        any."""
        for number, steps in enumerate(self.steps):
            for step in steps:
                if step.found is None:
                    # Elements must be unique, because a read identifies the writer by the element alone.
                    known = step.element in initial.get(step.key, ()) or (step.key, step.element) in self.writer
                    if known:
                        raise ValueError(
                            f"{format_value(step.element)} is appended to list {step.key} twice: {ops[number]}"
                        )
                    self.writer[step.key, step.element] = number
                    if (number, step.key) in self.last:
                        self.previous[step.key, step.element] = self.last[number, step.key]
                    self.last[number, step.key] = step.element
        self.reads = [read for number in range(len(ops)) for read in self._reads(number)]

    def _reads(self, number: int) -> Iterator[ListRead]:
        """Yield a `ListRead` for each read of transaction `number`."""
        own: dict[Any, int] = defaultdict(int)
        for key, _, found in self.steps[number]:
            if found is None:
                own[key] += 1
            else:
                yield ListRead(number, key, found, len(found) - own[key])

    def anomalies(self, isolation: str) -> Iterator[Anomaly]:
        """Yield the anomalies of the history. Cycles are searched for only if no single read is impossible on its
        own."""
        wrong = list(self._internal_anomalies(repeatable=isolation not in ("read uncommitted", "read committed")))
        if not wrong:
            wrong += [one for read in self.reads for one in self._read_anomalies(*read)]
        yield from wrong
        if not any(one.name in ALWAYS_FORBIDDEN_ANOMALIES for one in wrong):
            graph = _DependencyGraph(self, realtime=isolation not in FORBIDDEN_ANOMALIES)
            yield from graph.anomalies(snapshots=isolation == "snapshot isolation")

    def _internal_anomalies(self, *, repeatable: bool) -> Iterator[Anomaly]:
        """Yield an anomaly for each transaction whose reads contradict its own appends.

        If `repeatable`, all reads of a list within one transaction must also show the same appends of other
        transactions.
        """
        for op, steps in zip(self.ops, self.steps, strict=True):
            known: dict[Any, tuple[Any, ...]] = {}
            added: dict[Any, tuple[Any, ...]] = defaultdict(tuple)
            for key, element, found in steps:
                if found is None:
                    added[key] += (element,)
                    if key in known and element in known[key]:
                        why = f"1 read {format_value(element)} in list {key} before it appended that itself"
                        yield Anomaly("internal", (op,), (why,))
                        break
                    continue
                others = found[: max(len(found) - len(added[key]), 0)]
                if found != others + added[key]:
                    yield Anomaly("internal", (op,), (f"1 does not see in list {key} what it did itself",))
                    break
                if repeatable and known.get(key, others) != others:
                    yield Anomaly("internal", (op,), (f"1 read list {key} twice, and saw a change by others",))
                    break
                known[key] = max(known.get(key, ()), others, key=len)

    def _read_anomalies(self, number: int, key: Any, found: tuple[Any, ...], others: int) -> Iterator[Anomaly]:
        """Yield the anomalies of one read that no order of the transactions could explain, and update `longest` and
        `reader`.

        The arguments are the fields of a `ListRead`.
        """
        op = self.ops[number]
        longest = self.longest.get(key, ())
        # A list only grows from its initial value, so of any two reads one is a prefix of the other. A read that
        # lacks initial elements would pass as a prefix, so its length is tested too.
        shorter, longer = sorted((found, longest), key=len)
        if longer[: len(shorter)] != shorter or len(found) < len(self.initial.get(key, ())):
            # Without a reader, `longest` is the initial value.
            ops = (op, self.ops[self.reader[key]]) if key in self.reader else (op,)
            why = (
                f"list {key} was {format_value(found)} and {format_value(longest)}: none is the beginning of the other"
            )
            yield Anomaly("impossible read", ops, (why,))
            return
        if len(found) > len(longest):  # the elements of `longest` need no second check
            # No element is appended twice: `__init__` has checked that.
            if len(set(found)) < len(found):
                yield Anomaly("impossible read", (op,), (f"1 read an element of list {key} twice",))
            self.longest[key] = found
            self.reader[key] = number
            yield from self._element_anomalies(op, key, found, len(longest))
        # What it saw of the others must not end in the middle of a transaction. An initial element has no writer.
        writer = self.writer.get((key, found[others - 1])) if others else None
        # A transaction may see its own unfinished appends.
        if writer is not None and writer != number and self.last[writer, key] != found[others - 1]:
            why = f"2 read list {key} before 1 had appended {format_value(self.last[writer, key])}, too"
            yield Anomaly("G1b", (self.ops[writer], op), (why,))

    def _element_anomalies(self, op: Op, key: Any, found: tuple[Any, ...], checked: int) -> Iterator[Anomaly]:
        """Yield what is wrong with the elements that `op` has `found` after the first `checked` ones."""
        for place, element in enumerate(found[checked:], checked):
            writer = self.writer.get((key, element))
            if writer is None:
                why = f"1 read {format_value(element)} in list {key}, and nobody appended it"
                yield Anomaly("impossible read", (op,), (why,))
            elif self.ops[writer].result in ("failed", "refused"):
                why = f"2 read {format_value(element)} in list {key}, and 1, which appended it, was aborted"
                yield Anomaly("G1a", (self.ops[writer], op), (why,))
            elif (key, element) in self.previous and (first := self.previous[key, element]) not in found[:place]:
                why = (
                    f"2 read {format_value(element)} in list {key}, but not after {format_value(first)}, "
                    "which 1 appended first"
                )
                yield Anomaly("impossible read", (self.ops[writer], op), (why,))


class _DependencyGraph:
    """The graph of which transaction must come before which.

    The nodes below `len(ops)` are the transactions. The others are helper nodes called *moments*: the point after all
    reads of a list, or after the end of a transaction. A moment replaces the many edges from each transaction before it
    to each one after it.
    """

    def __init__(self, transactions: _Transactions, *, realtime: bool) -> None:
        self.ops = transactions.ops
        self.edges: list[list[Edge]] = [[] for _ in self.ops]
        self.visited = 0
        self.longest = transactions.longest
        self.writer = transactions.writer
        shown = {key: set(elements) for key, elements in self.longest.items()}
        happened = {number for number, op in enumerate(self.ops) if op.result == "ok"}
        # Whatever its result, a transaction took effect if somebody has read what it appended.
        happened |= {number for (key, element), number in self.writer.items() if element in shown.get(key, ())}
        self.later: dict[Any, dict[int, None]] = defaultdict(dict)
        """For each list, the transactions that appended elements which no read has seen. They come after all elements
        that were read."""
        self.unread: dict[int, list[Any]] = defaultdict(list)
        """For each transaction, the lists to which it appended an element that no read has seen."""
        self.moments: dict[Any, int] = {}
        """For each list with unread appends, the helper node that comes after all its reads and before its transactions
        in `later`."""
        self._add_unread_appends(happened, shown)
        self._add_dependencies(transactions.reads)
        # Only strict serializability cares when transactions ran.
        if realtime:
            self._add_realtime_edges(happened)

    def _add_unread_appends(self, happened: set[int], shown: Mapping[Any, set[Any]]) -> None:
        """Fill `later`, `unread` and `moments`. `shown` has the elements of each list that somebody read."""
        for (key, element), number in self.writer.items():
            if number in happened and element not in shown.get(key, ()):
                self.later[key][number] = None
        for key, numbers in self.later.items():
            for number in numbers:
                self.unread[number].append(key)
            self.moments[key] = len(self.edges)
            self.edges.append([Edge(number) for number in numbers])

    def _add_dependencies(self, reads: Iterable[ListRead]) -> None:
        """Add the ww, wr and rw edges."""
        for key, elements in self.longest.items():
            for length, element in enumerate(elements, 1):
                if (key, element) in self.writer:  # an initial element has none
                    self._add_edge_to_next("ww", self.writer[key, element], key, length)
        for reader, key, found, others in reads:
            # The writer of the last element is enough: ww edges lead to it from the earlier ones.
            writer = self.writer.get((key, found[others - 1])) if others else None
            if writer is not None and writer != reader:
                self.edges[writer].append(Edge(reader, "wr", key))
            self._add_edge_to_next("rw", reader, key, others)

    def _add_edge_to_next(self, kind: str, source: int, key: Any, length: int) -> None:
        """Add an edge from `source` to the transaction that appended the element after the first `length` of the list
        `key`.

        If no read has seen that far, `source` gets edges to all other transactions in `later`. No edge leads back to
        `source` itself.
        """
        if length < len(self.longest.get(key, ())):
            writer = self.writer.get((key, self.longest[key][length]))
            if writer is not None and writer != source:
                self.edges[source].append(Edge(writer, kind, key))
        elif source in self.later.get(key, ()):
            # The moment would lead back to `source`, which would be a false cycle.
            self.edges[source] += [Edge(number, kind, key) for number in self.later[key] if number != source]
        elif key in self.moments:
            self.edges[source].append(Edge(self.moments[key], kind, key))

    def _add_realtime_edges(self, happened: Iterable[int]) -> None:
        """Add the real-time order to the graph: a transaction that succeeded comes before each one that began after its
        end. `happened` are the numbers of the transactions that took effect.

        An edge for each such pair would be too many. So each end gets a helper node, and these nodes form a chain in
        order of time.
        """
        begun = sorted(happened, key=lambda number: self.ops[number].start, reverse=True)
        moment: list[Edge] = []  # what follows the last end
        for number in sorted((n for n in begun if self.ops[n].result == "ok"), key=lambda n: self.ops[n].end):
            while begun and self.ops[begun[-1]].start <= self.ops[number].end:
                moment.append(Edge(begun.pop()))
            after: list[Edge] = []
            self.edges.append(after)
            moment.append(Edge(len(self.edges) - 1))
            self.edges[number].append(Edge(len(self.edges) - 1, "rt"))
            moment = after
        moment += map(Edge, begun)

    # --- cycles -------------------------------------------------------------------------------------------------------

    def anomalies(self, *, snapshots: bool) -> Iterator[Anomaly]:
        """Yield the worst anomaly, with a short cycle, for each strongly connected component of the graph.

        With `snapshots`, an anomaly stays a G2 only if snapshot isolation allows all cycles of its component.
        """
        for group in _strongly_connected_components(self.edges, {"", "ww", "wr", "rw", "rt"}):
            name, edges = self._worst_anomaly(group)
            if snapshots and name == "G2" and (cycle := self._cycle_without_adjacent_rw(group)):
                edges = self._without_helper_nodes(cycle)
                name = "G-single" if sum(edge.kind == "rw" for _, edge in edges) < 2 else "G-nonadjacent"
            numbers = {number: place for place, (number, _) in enumerate(edges, 1)}
            why = [_describe_edge(edge, numbers[number], numbers[edge.to]) for number, edge in edges]
            yield Anomaly(name, tuple(self.ops[number] for number in numbers), tuple(why))

    def _worst_anomaly(self, group: set[int]) -> tuple[str, list[tuple[int, Edge]]]:
        for suffix, more in (("", ()), ("-realtime", ("rt",))):
            for name, first, others in CYCLE_PATTERNS:
                inner = next(_strongly_connected_components(self.edges, {"", first, *others, *more}, group), None)
                if inner is not None and (cycle := self._find_cycle(first, {"", *others, *more}, inner)):
                    return name + suffix, self._without_helper_nodes(cycle)
        raise AssertionError("a group without a cycle")

    def _cycle_without_adjacent_rw(self, group: set[int]) -> list[tuple[int, Edge]]:
        """Return a cycle within `group` that has no two consecutive rw edges, or an empty list.

        The search uses a graph with two copies of each node. The odd copy is the one reached by an rw edge, and has no
        outgoing rw edges.
        """
        nodes = sorted(group)
        doubled = self._doubled_graph(nodes)
        # "" leaves a moment, and "conflict" is from `_snapshot_isolation_edges`. Snapshot isolation ignores real time,
        # so no "rt".
        inner = next(_strongly_connected_components(doubled, {"", "ww", "wr", "rw", "conflict"}), None)
        if inner is None:
            return []
        walk = _shortest_cycle(doubled, min(inner))
        cycle = [(nodes[at // 2], edge._replace(to=nodes[edge.to // 2])) for at, edge in _to_simple_cycle(walk)]
        # `_without_helper_nodes` needs a cycle that begins with a transaction, not with a moment.
        first = next(place for place, (number, _) in enumerate(cycle) if number < len(self.ops))
        return cycle[first:] + cycle[:first]

    def _doubled_graph(self, nodes: list[int]) -> list[list[Edge]]:
        """Return the graph for `_cycle_without_adjacent_rw`, in which `nodes[i]` has the numbers 2i and 2i + 1."""
        even = {number: 2 * place for place, number in enumerate(nodes)}
        doubled = []
        for number in nodes:
            for after_rw in (False, True):
                edges = []
                for edge in self._snapshot_isolation_edges(number):
                    if edge.to not in even or (after_rw and edge.kind == "rw"):
                        continue
                    # An edge without a kind leaves a moment, and only continues the edge that led there.
                    arrives_by_rw = edge.kind == "rw" or (after_rw and not edge.kind)
                    edges.append(edge._replace(to=even[edge.to] + int(arrives_by_rw)))
                doubled.append(edges)
        return doubled

    def _snapshot_isolation_edges(self, number: int) -> Iterator[Edge]:
        """Yield the edges of the node `number`, and the additional "conflict" edges that snapshot isolation implies.

        Under snapshot isolation, two transactions that append to the same list cannot overlap. So the one that did not
        see the other came first, as with a ww edge, even if no read shows the order of their elements.
        """
        for edge in self.edges[number]:
            if edge.kind == "rw":
                # An edge to a moment stands for one to each transaction after it.
                ends = [edge.to] if edge.to < len(self.ops) else self.later[edge.key]
                for key in self.unread.get(number, ()):
                    yield from (Edge(end, "conflict", edge.key) for end in ends if end in self.later[key])
        yield from self.edges[number]

    def _find_cycle(self, first: str, others: set[str], group: set[int]) -> list[tuple[int, Edge]]:
        """Return a short cycle in `group` with one edge of the kind `first` and the rest of the kinds `others`, or an
        empty list.

        Every cycle has an edge that goes back in time, so the search starts with the edges that go back farthest.
        """
        begins = [
            (self._end_time(edge.to) - self.ops[number].start, number, edge)
            for number in group
            if number < len(self.ops)  # a moment has no start, and no edge with a kind
            for edge in self.edges[number]
            if edge.kind == first and edge.to in group
        ]
        best: list[tuple[int, Edge]] = []
        best_size = len(self.ops) + 1  # in transactions; moments do not count
        # Each beginning costs a search of the group. At the limit, the best cycle so far has to do, or none.
        visited_limit = self.visited + MAX_VISITED_EDGES
        for _, number, edge in sorted(begins, key=lambda begin: begin[:2]):
            # No transaction has an edge to itself, so a cycle has at least two.
            is_shortest_possible = best_size == 2
            if is_shortest_possible or self.visited > visited_limit:
                break
            way_back = self._shortest_path(edge.to, number, group, others, best_size)
            if way_back is not None:
                best = [(number, edge), *way_back]
                best_size = sum(number < len(self.ops) for number, _ in best)
        return best

    def _end_time(self, number: int) -> float:
        """Return the end time of the transaction `number`. For a list's helper node, return the earliest end of its
        successors."""
        if number < len(self.ops):
            return self.ops[number].end
        return min(self.ops[edge.to].end for edge in self.edges[number])

    def _shortest_path(
        self, begin: int, end: int, group: set[int], kinds: set[str], size: int
    ) -> list[tuple[int, Edge]] | None:
        """Return the edges from `begin` to `end` over the fewest transactions, each with the node that it leaves.

        Return None if there is no way, or if the whole cycle would have `size` transactions or more.
        """
        # A 0-1 breadth-first search. `length` counts the cycle's transactions so far, with `end` from the start.
        reached_by: dict[int, tuple[int, Edge] | None] = {}
        # `begin` adds to it unless it is a moment.
        length = 2 if begin < len(self.ops) else 1
        waiting: deque[tuple[int, tuple[int, Edge] | None, int]] = deque([(begin, None, length)])
        while waiting:
            number, last, length = waiting.popleft()
            if number in reached_by:
                continue  # it was queued twice, and the first way was no longer
            reached_by[number] = last
            if number == end:
                path = []
                while (step := reached_by[number]) is not None:
                    path.append(step)
                    number = step[0]
                return path[::-1]
            for edge in self.edges[number]:
                self.visited += 1
                # No way leads back from outside of the group.
                if edge.kind not in kinds or edge.to in reached_by or edge.to not in group:
                    continue
                if edge.to >= len(self.ops) or edge.to == end:  # a moment, or already counted
                    waiting.appendleft((edge.to, (number, edge), length))
                elif length + 1 < size:
                    waiting.append((edge.to, (number, edge), length + 1))
        return None

    def _without_helper_nodes(self, cycle: list[tuple[int, Edge]]) -> list[tuple[int, Edge]]:
        """Return `cycle` without its helper nodes, rotated to start with the transaction that began first."""
        found: list[tuple[int, Edge]] = []
        for number, edge in cycle:  # the first is a transaction
            if number < len(self.ops):
                found.append((number, edge))
            else:
                found[-1] = (found[-1][0], found[-1][1]._replace(to=edge.to))
        first = min(range(len(found)), key=lambda place: self.ops[found[place][0]].start)
        return found[first:] + found[:first]


def _strongly_connected_components(
    graph: Sequence[Sequence[Edge]], kinds: set[str], within: set[int] | None = None
) -> Iterator[set[int]]:
    """Yield groups of nodes that all reach each other by edges of these kinds (Tarjan's algorithm, without
    recursion)."""
    count = len(graph)
    index = [-1] * count  # the order in which the nodes were first visited
    low = [0] * count  # the lowest index on the stack that each node is known to reach
    on_stack = [False] * count
    stack: list[int] = []  # the visited nodes that are in no group yet
    number = 0
    # `within` limits the search to these nodes. They are sorted so that no set's order decides which group comes first.
    for root in range(count) if within is None else sorted(within):
        if index[root] >= 0:
            continue
        work = [(root, iter(graph[root]))]
        index[root] = low[root] = number
        number += 1
        stack.append(root)
        on_stack[root] = True
        while work:
            node, edges = work[-1]
            for to, kind, _ in edges:
                if kind not in kinds or (within is not None and to not in within):
                    continue
                if index[to] < 0:
                    index[to] = low[to] = number
                    number += 1
                    stack.append(to)
                    on_stack[to] = True
                    work.append((to, iter(graph[to])))
                    break  # descend; the iterator remembers where to go on
                # A visited node that has left the stack is in a finished group, and does not reach this one.
                if on_stack[to] and index[to] < low[node]:
                    low[node] = index[to]
            else:  # all edges are done: return to the parent
                work.pop()
                if work and low[node] < low[work[-1][0]]:
                    low[work[-1][0]] = low[node]
                if low[node] == index[node]:  # it reaches nothing older, so it and all above it are a group
                    place = len(stack) - 1
                    while stack[place] != node:
                        place -= 1
                    group = stack[place:]
                    del stack[place:]
                    for member in group:
                        on_stack[member] = False
                    if len(group) > 1:  # a single node is on no cycle
                        yield set(group)


def _shortest_cycle(graph: Sequence[Sequence[Edge]], begin: int) -> list[tuple[int, Edge]]:
    """Return a shortest cycle through the node `begin`, which must be on one, as a list of (source node, edge)."""
    came: dict[int, tuple[int, Edge]] = {}
    waiting = deque([begin])
    while begin not in came:
        node = waiting.popleft()
        for edge in graph[node]:
            if edge.to not in came:
                came[edge.to] = node, edge
                waiting.append(edge.to)
    walk = [came[begin]]
    while walk[-1][0] != begin:
        walk.append(came[walk[-1][0]])
    return walk[::-1]


def _to_simple_cycle(walk: list[tuple[int, Edge]]) -> list[tuple[int, Edge]]:
    """Shorten a cycle of the doubled graph until it has at most one of each transaction's two nodes.

    The part from an odd node to its even one is a cycle by itself, because the even one has all edges of the odd one.
    """
    while True:
        places = {node: place for place, (node, _) in enumerate(walk)}
        odd = next((node for node in places if node % 2 and node - 1 in places), None)
        if odd is None:
            return walk
        walk = (walk[places[odd] :] + walk[: places[odd]])[: (places[odd - 1] - places[odd]) % len(walk)]
        walk[0] = odd - 1, walk[0][1]


def _describe_edge(edge: Edge, one: int, other: int) -> str:
    """Return a sentence that explains `edge`, and calls its source and target transactions by the numbers `one` and
    `other`."""
    match edge.kind:
        case "ww":
            return f"{other} appended to list {edge.key} after {one}"
        case "wr":
            return f"{other} read what {one} had appended to list {edge.key}"
        case "rw":
            return f"{one} read list {edge.key} without what {other} appended"
        case "conflict":
            return f"{one} read list {edge.key} without what {other} appended, and both appended to the same list"
    return f"{one} ended before {other} began"
