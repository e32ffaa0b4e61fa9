"""The rules of a leader at their boundaries: windows, late replies, peers that have left, reads and handing over."""

import pytest

from shardkv.raftlog import features, member_rules
from shardkv.raftlog.leadership import ASK_ALL_ROUNDS_AFTER_SLOW_READ, HANDOVER_RETRY_ELECTION_TIMEOUTS, ProposalRefusal
from shardkv.raftlog.messages import (
    AppendEntries,
    AppendReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    SnapshotReply,
    TransferNow,
)
from shardkv.raftlog.state import EntriesWanted, ReadDone
from shardkv.raftlog.types import (
    HIGHEST_LEVEL,
    MAX_ENTRY_BYTES,
    MAX_INCARNATION_DISTANCE,
    ZERO_LOG_ID,
    LogId,
    Member,
    Proposal,
    ReplacementRefused,
)
from tests.raftlog.lone_core import LoneCore, entry

INFINITY = float("inf")


def appended(lone, to):
    """The indexes in each append of the last call."""
    return [[one.index for one in append.entries] for append in lone.sent(AppendEntries, to)]


def refuse(lone, peer, prev, hint, **fields):
    lone.hear(peer, AppendReply(lone.state.term, None, prev, hint, **fields))


INPUTS = {
    "step": (Envelope(1, 0, TransferNow(0)),),
    "propose_many": ([Proposal(b"x")],),
    "read": ("read",),
    "transfer": (1,),
    "replace_member": (1, 200, 0),
    "propose_level": (HIGHEST_LEVEL, 0),
    "unreachable": (1,),
    "entries_read": (EntriesWanted(1, 1), ZERO_LOG_ID, ()),
}


@pytest.mark.parametrize("method", [*INPUTS][:6])
def test_a_leader_without_a_majority_steps_down_before_any_input(method):
    lone = LoneCore(level=HIGHEST_LEVEL - 1).leading()
    lone.pass_time(1.5)
    lone.call(method, *INPUTS[method])
    assert (lone.leads, lone.last, lone.got("send")) == (False, 2, [])


@pytest.mark.parametrize("method", INPUTS)
def test_any_input_shows_that_the_process_ran_while_its_disk_hung(method):
    lone = LoneCore()
    lone.saves = False
    lone.hear(1, Heartbeat(2, 0))
    for _ in range(10):
        lone.pass_time(0.5)
        lone.call(method, *INPUTS[method])
    lone.wait(0)
    assert lone.state.stalled and lone.core.deadline() == INFINITY


# --- sending ---------------------------------------------------------------------------------------------------------


def test_proposals_fill_the_room_exactly_and_one_of_any_size_fits_an_empty_log():
    lone = LoneCore(uncommitted_bytes_max=200).leading()
    assert lone.propose(bytes(MAX_ENTRY_BYTES)) == LogId(2, 3)
    lone.ack(1)
    lone.propose(bytes(68))
    assert [lone.propose(bytes(size)) for size in (101, 100)] == [ProposalRefusal.BUSY, LogId(2, 5)]


@pytest.mark.parametrize("limit", [{"window_messages": 2}, {"window_bytes": 66, "append_bytes_max": 66}])
def test_no_more_is_under_way_than_the_window_allows(limit):
    lone, sent = LoneCore(**limit).leading(), []
    for _ in range(4):
        lone.propose()
        sent += appended(lone, 1)
    assert sent == [[3], [4]]
    lone.ack(1, match=3)
    assert appended(lone, 1) == [[5, 6]]


def test_a_fast_link_gets_a_larger_window_and_a_slow_one_no_append_of_that_size():
    lone = LoneCore().leading()
    lone.propose(bytes((256 << 10) - 32))
    lone.propose()
    assert not lone.got("send")
    lone.answer(1, received=3)
    assert appended(lone, 1) == [[4]]
    lone.pass_time(1.0)
    lone.ack(2, match=3)
    lone.ack(1, 2)
    lone.call("propose_many", [Proposal(bytes(200 << 10))] * 2)
    assert (appended(lone, 1), appended(lone, 2)) == ([[5, 6]], [[5], [6]])


def test_peers_that_need_the_same_entries_share_one_message():
    lone = LoneCore(append_bytes_max=66).leading()
    for proposals in ([Proposal(b"x")] * 2, [Proposal(bytes(99))]):
        lone.call("propose_many", proposals)
        one, two = lone.sent(AppendEntries)
        assert one is two


@pytest.mark.parametrize(
    ("prev", "hint", "conflict_term", "goes_on"),
    [(6, 3, 0, 3), (6, 9, 0, 6), (6, 2, 1, 4), (6, 3, 1, 4), (6, 5, 1, 5), (6, 3, 2, 3), (5, 2, 0, None)],
)
def test_after_a_refusal_the_leader_goes_on_after_the_last_entry_that_both_may_have(prev, hint, conflict_term, goes_on):
    lone = LoneCore(terms=(1, 1, 3, 3, 3)).elected()
    refuse(lone, 1, prev, hint, conflict_term=conflict_term)
    assert [append[0] for append in appended(lone, 1)] == ([goes_on] if goes_on else [])


def test_a_refusal_of_what_the_peer_has_acknowledged_since_sends_nothing_again():
    lone = LoneCore().leading()
    lone.propose()
    refuse(lone, 1, 2, 2)
    assert not lone.got("send")


def test_an_append_is_sent_again_only_after_a_later_heartbeat_has_overtaken_it_for_long_enough():
    lone = LoneCore().leading()
    lone.beats(1, 1)
    lone.propose()
    lone.pass_time(1 / 32)
    lone.answer(1)
    assert not appended(lone, 1)
    lone.wait(0)
    lone.answer(2, received=3)
    assert not appended(lone, 2)
    lone.answer(1)
    assert appended(lone, 1) == [[3]]


def test_a_reply_to_a_heartbeat_commits_what_a_lost_acknowledgement_would_have():
    lone = LoneCore().leading()
    lone.propose()
    lone.answer(1, match=3, received=3)
    assert lone.state.commit == 3


def test_a_leader_asks_once_for_an_append_that_is_late_and_not_for_one_that_is_committed():
    lone = LoneCore().leading()
    lone.propose()
    lone.ack(1)
    assert lone.core.deadline() == lone.now + 0.125
    lone.propose()
    assert not lone.wait(1 / 64)
    lone.propose()
    lone.ack(1, match=4)
    assert len(lone.wait(1 / 64)) == 2
    assert lone.core.deadline() > lone.now and not lone.wait(1 / 64)


# --- peers that are far behind ---------------------------------------------------------------------------------------


def behind(has, first_stored=3, **options):
    """The log in memory begins after 5, and on disk at `first_stored`. Peer 1 says how much it has."""
    lone = LoneCore(terms=(1,) * 5, base=5, **options).elected()
    lone.state.first_stored = first_stored
    lone.ack(2)
    refuse(lone, 1, 6, has + 1)
    return lone


@pytest.mark.parametrize(
    ("has", "way"), [(2, "snapshot_wanted"), (3, "entries_wanted"), (4, "entries_wanted"), (5, "send")]
)
def test_a_peer_gets_entries_from_memory_or_from_the_disk_and_else_a_snapshot(has, way):
    lone = behind(has)
    assert [field for field in ("send", "entries_wanted", "snapshot_wanted") if lone.got(field)] == [way]
    assert not lone.core.take_effects()


@pytest.mark.parametrize("peer", [1, 3], ids=["replaced", "added"])
def test_a_snapshot_for_a_new_disk_begins_only_when_its_peer_has_answered(peer):
    lone = LoneCore().leading()
    lone.propose()
    lone.ack(2)
    lone.core.compacted(LogId(2, 3))
    lone.beats(9, 2)
    if peer == 1:
        lone.call("replace_member", 1, 102, 0)
    else:
        member_rules.add_learner(lone.state, lone.state.role, Member(3, 103), 0, lone.now)
        lone.settle()
    assert (appended(lone, peer), lone.got("snapshot_wanted")) == ([[4]], [])
    lone.ack(2)
    lone.beats(9, 2)
    assert "snapshot wanted" not in lone.state.marks
    lone.answer(peer, counts=False)  # it runs now, and has missed that append
    assert appended(lone, peer) == [[4]]
    refuse(lone, peer, 3, 1, counts=False)
    assert lone.got("snapshot_wanted") == [peer]


def test_a_disk_with_the_first_entry_needs_no_snapshot():
    assert behind(0, first_stored=1).got("entries_wanted") == [EntriesWanted(1, 1)]


READ = (EntriesWanted(1, 4), LogId(1, 3), (entry(1, 4), entry(1, 5)))


def test_entries_from_the_disk_are_sent_once():
    lone = behind(3)
    lone.call("entries_read", *READ)
    assert appended(lone, 1) == [[4, 5]]
    lone.ack(1, match=5)
    assert appended(lone, 1) == [[6, 7]]
    lone.call("entries_read", EntriesWanted(1, 4), ZERO_LOG_ID, ())
    lone.beats(1, 1, received=7)
    assert not appended(lone, 1)


def test_entries_from_the_disk_are_not_sent_if_the_peer_needs_others_by_then():
    lone = behind(3)
    lone.ack(1, match=4)
    lone.call("entries_read", *READ)
    assert (appended(lone, 1), lone.got("entries_wanted")) == ([], [EntriesWanted(1, 5)])


def test_a_read_that_finds_nothing_is_tried_again_when_the_peer_is_heard():
    lone = behind(3)
    lone.ack(1, match=3)
    lone.call("entries_read", EntriesWanted(1, 4), ZERO_LOG_ID, ())
    assert not lone.effects
    lone.answer(1)
    assert lone.got("entries_wanted") == [EntriesWanted(1, 4)]


@pytest.mark.parametrize(("match", "checked"), [(3, [LogId(1, 3)]), (2, [])])
def test_the_disk_tells_the_term_of_what_a_peer_has_acknowledged_below_the_base(match, checked):
    lone = behind(3)
    lone.ack(1, match=match)
    lone.call("entries_read", *READ)
    lone.answer(1, match=0, received=0)
    assert [append.prev for append in lone.sent(AppendEntries) if not append.entries] == checked


def test_late_replies_do_not_end_a_snapshot_and_its_installation_commits():
    lone = LoneCore(terms=(1,) * 4, base=5).elected()
    refuse(lone, 1, 5, 2)
    assert lone.got("snapshot_wanted") == [1]
    lone.ack(1, match=4)
    refuse(lone, 1, 5, 2)
    lone.answer(1, needs_snapshot=True)
    lone.hear(1, SnapshotReply(2, (0, LogId(2, 6)), 1))
    assert not lone.got("snapshot_wanted") and lone.state.commit == 5
    lone.hear(1, SnapshotReply(2, (0, LogId(2, 6)), 1, installed=True))
    assert lone.state.commit == 6


@pytest.mark.parametrize("late", ["acknowledgement", "refusal", "heartbeat"])
def test_no_late_reply_asks_for_a_second_snapshot(late):
    lone = behind(1)
    if late == "acknowledgement":
        lone.ack(1, match=2)
    elif late == "refusal":
        refuse(lone, 1, 6, 2)
    else:
        lone.answer(1, needs_snapshot=True)
    assert not lone.effects


def test_a_peer_that_turns_out_to_have_enough_gets_entries_instead_of_its_snapshot():
    lone = behind(1)
    lone.ack(1, match=3)
    assert lone.got("entries_wanted") == [EntriesWanted(1, 4)]


def test_a_failed_snapshot_begins_again_when_its_peer_is_heard_and_disturbs_no_other_peer():
    lone = behind(1)
    lone.propose()
    lone.core.snapshot_ended(1)
    lone.core.snapshot_ended(2)
    assert not lone.settle() and not lone.effects
    lone.answer(1)
    assert lone.got("snapshot_wanted") == [1]
    lone.propose()
    assert appended(lone, 2) == [[9]]


def test_the_log_is_kept_for_peers_that_were_heard_lately_and_can_use_it():
    lone = behind(3)
    lone.ack(1, match=3)
    assert [lone.core.keep_from(lone.now + later) for later in (30, 31)] == [3, 8]
    lone.wait(0.125)
    assert lone.sent(Heartbeat, 2)[0].keep_from == 3
    lone.core.deleting_below(4)
    assert lone.core.keep_from(lone.now) == 7
    lone.core.snapshot_began(1, 5)
    assert lone.core.keep_from(lone.now + 99) == 5


def test_followers_keep_nothing_for_a_peer_that_has_all_that_is_committed():
    lone = LoneCore().leading()
    assert {beat.keep_from for beat in lone.wait(0.125)} == {0}


LATE_NEWS = {
    "acknowledgement": lambda lone: lone.ack(1),
    "refusal": lambda lone: refuse(lone, 1, 6, 2),
    "report": lambda lone: refuse(lone, 1, 0, 0),
    "heartbeat": lambda lone: lone.hear(1, HeartbeatReply(2, 0, needs_snapshot=True)),
    "installed": lambda lone: lone.hear(1, SnapshotReply(2, (0, LogId(2, 8)), 1, installed=True)),
    "entries read": lambda lone: lone.call("entries_read", *READ),
    "bytes move": lambda lone: lone.call("on_partial_message", 1),
    "snapshot began": lambda lone: lone.core.snapshot_began(1, 5),
    "snapshot ended": lambda lone: lone.core.snapshot_ended(1),
}


@pytest.mark.parametrize("news", LATE_NEWS)
@pytest.mark.parametrize("gone", ["the peer", "the lead"])
def test_late_news_of_a_peer_change_nothing_once_it_or_the_lead_is_gone(gone, news):
    lone = behind(3)
    member_rules.propose_removal(lone.state, lone.state.role, 1, 0, lone.now)
    lone.settle()
    if gone == "the lead":
        lone.wait(1.5)
    lone.settle()
    LATE_NEWS[news](lone)
    assert (lone.got("send"), lone.got("snapshot_wanted"), lone.state.commit) == ([], [], 7)
    assert lone.core.keep_from(lone.now) >= 7


# --- who counts ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("peer", "counts", "leads"), [(1, True, True), (1, False, False), (3, True, False)])
def test_only_a_voter_that_counts_keeps_a_leader_in_office(peer, counts, leads):
    lone = LoneCore(3, 1).leading()
    lone.pass_time(0.75)
    lone.answer(peer, counts=counts)
    lone.wait(0.75)
    assert lone.leads == leads


def test_bytes_that_move_keep_a_leader_in_office():
    lone = LoneCore().leading()
    lone.pass_time(0.75)
    lone.call("on_partial_message", 1)
    lone.wait(0.75)
    assert lone.leads


def test_a_lease_counts_from_the_sending_of_a_heartbeat_and_ends_with_a_transfer():
    lone = LoneCore(clock_drift=0.0).leading()
    lone.wait(0.125)
    sent = lone.now
    lone.wait(0.125)
    lone.answer(1, context=1)
    lone.answer(1, context=0)
    assert lone.core.lease_until() == sent + 0.5
    lone.call("transfer", 1)
    assert lone.core.lease_until() == -INFINITY


TROUBLES = [{}, {"no_space": True}, {"counts": False}, {"needs_snapshot": True}, {"context": 1}]


@pytest.mark.parametrize("trouble", TROUBLES)
def test_a_group_is_idle_only_if_no_peer_has_a_problem(trouble):
    lone = LoneCore().leading()
    for _ in range(7):
        lone.beats(1, 1)
        lone.answer(2, **trouble)
    assert {beat.idle for beat in lone.wait(0.125)} == {not trouble}


def idle():
    lone = LoneCore().leading()
    lone.beats(8, 1, 2)
    assert not lone.wait(0.125)
    return lone


@pytest.mark.parametrize("method", ["propose_many", "read", "transfer", "replace_member", "end_idle"])
def test_any_work_ends_the_silence_of_an_idle_leader(method):
    lone = idle()
    lone.call(method, *INPUTS.get(method, ()))
    lone.wait(0.125)
    assert [beat.idle for beat in lone.sent(Heartbeat)] == [False, False]


def test_an_idle_leader_answers_a_follower_that_asks_and_a_busy_one_keeps_its_pace():
    for lone, beats in ((idle(), 2), (LoneCore().leading(), 0)):
        lone.answer(1, context=0)
        assert len(lone.wait(0)) == beats


# --- reads -----------------------------------------------------------------------------------------------------------


def test_reads_beyond_the_limit_are_refused_and_those_beyond_the_rounds_wait():
    lone, beats = LoneCore(reads_max=3, read_rounds_max=2).leading(), []
    for token in "abcd":
        lone.call("read", token)
        beats.append(len(lone.sent(Heartbeat)))
    assert (beats, lone.got("reads")) == ([1, 1, 0, 0], [ReadDone("d", False)])
    lone.answer(1)
    assert lone.got("reads") == [ReadDone("a", True), ReadDone("b", True)] and lone.told(Heartbeat) == [1]


def test_a_leader_that_steps_down_refuses_each_waiting_read_once():
    lone = LoneCore(read_rounds_max=1).leading()
    lone.applies = False
    lone.propose()
    lone.ack(1)
    assert not lone.core.may_read_early()
    lone.call("read", "confirmed")
    lone.answer(1)
    lone.call("read", "asked")
    lone.call("read", "queued")
    lone.hear(1, Heartbeat(3, 0))
    assert lone.got("reads") == [ReadDone(token, False) for token in ("confirmed", "asked", "queued")]


def test_after_a_late_read_the_next_ones_ask_all_peers_but_not_after_a_late_append():
    def asked():
        lone.call("read", "read")
        count = len(lone.told(Heartbeat))
        lone.answer(1)
        return count

    lone = LoneCore().leading()
    lone.propose()
    assert len(lone.wait(1 / 32)) == 2 and asked() == 1
    lone.call("read", "late")
    assert len(lone.wait(1 / 32)) == 2 and not lone.wait(1 / 32)
    assert [asked() for _ in range(ASK_ALL_ROUNDS_AFTER_SLOW_READ + 1)] == [2] * ASK_ALL_ROUNDS_AFTER_SLOW_READ + [1]


def test_a_leader_without_a_state_serves_nobody_and_hands_over_to_a_peer_that_has_one():
    lone = LoneCore(terms=(1,), base=2, stateless=True).leading()
    assert lone.propose() == ProposalRefusal.TRANSFERRING
    lone.call("read", "read")
    assert lone.got("reads") == [ReadDone("read", False)]
    lone.answer(1, 2, needs_snapshot=True)
    lone.wait(0.125)
    assert not lone.told(TransferNow)
    lone.answer(2)
    lone.wait(0.125)
    assert lone.told(TransferNow) == [2]
    lone.answer(1)
    lone.wait(0.125)
    assert lone.told(TransferNow) == [2]


# --- handing over ----------------------------------------------------------------------------------------------------


def test_the_lead_goes_only_to_another_voter_that_has_the_whole_log_and_writes_wait_for_a_limited_time():
    assert not LoneCore().call("transfer", 1)
    lone = LoneCore(3, 1).leading()
    lone.propose()
    assert [lone.call("transfer", peer) for peer in (0, 3, 9, 1)] == [False, False, False, True]
    assert not lone.told(TransferNow)
    lone.pass_time(1 / 64)
    lone.call("transfer", 1)
    lone.ack(1)
    assert lone.told(TransferNow) == [1] and not lone.settle()
    lone.beats(7, 1)
    lone.wait(7 / 64)
    assert lone.propose() == ProposalRefusal.TRANSFERRING
    lone.wait(lone.core.deadline() - lone.now)
    assert lone.propose() == LogId(2, 4)


def test_a_leader_without_space_hands_over_and_pauses_after_a_failed_transfer():
    lone, asked = LoneCore().leading(), []
    lone.beats(1, 1, 2)
    lone.core.set_no_space(True)
    lone.settle()
    assert (lone.told(TransferNow), lone.notes, lone.core.short_of_space()) == ([1], ["no space"], False)
    lone.core.set_no_space(True)
    assert not lone.core.take_effects()
    for _ in range(8 + 8 * HANDOVER_RETRY_ELECTION_TIMEOUTS):
        lone.wait(0.125)
        asked.append(bool(lone.told(TransferNow)))
        lone.answer(1, 2)
    assert asked == [True] * 7 + [False] * 8 * HANDOVER_RETRY_ELECTION_TIMEOUTS + [True]


@pytest.mark.parametrize(("own", "others", "short"), [(0, 0, False), (0, 1, False), (0, 2, True), (1, 1, True)])
def test_writes_need_a_majority_with_space(own, others, short):
    lone = LoneCore().leading()
    for peer in (1, 2):
        lone.answer(peer, no_space=peer <= others)
    lone.core.set_no_space(bool(own))
    assert lone.core.short_of_space() == short and not lone.settle()


def test_a_leader_whose_peers_are_silent_is_not_short_of_space():
    lone = LoneCore().leading()
    lone.answer(1, 2, needs_snapshot=True)
    assert not lone.core.short_of_space()


@pytest.mark.parametrize(("fields", "took_s", "to"), [({}, 0.5, [1]), ({}, 0.625, []), ({"no_space": True}, 0, [])])
def test_a_slow_disk_hands_over_only_to_a_peer_with_space_that_is_twice_as_fast(fields, took_s, to):
    lone = LoneCore().leading()
    lone.saves = False
    lone.propose()
    lone.pass_time(took_s)
    lone.ack(1)
    lone.answer(1, **fields)
    lone.wait(1 - took_s)
    assert (lone.told(TransferNow), lone.leads) == (to, not to)


def test_a_peer_may_drop_its_state_only_once_a_new_leader_has_heard_the_others():
    lone = LoneCore().leading()
    lone.beats(8, 2)
    assert not lone.core.may_drop_state(1, 2, lone.now)
    lone.beats(1, 2)
    assert [lone.core.may_drop_state(*asked, lone.now) for asked in ((1, 2), (1, 3), (2, 2))] == [True, False, False]


# --- replacements and levels -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("voters", "level", "peer", "incarnation", "why"),
    [
        (3, HIGHEST_LEVEL, 1, 102, None),
        (3, features.MEMBER_CHANGES - 1, 1, 2 * MAX_INCARNATION_DISTANCE, None),
        (3, features.MEMBER_CHANGES, 1, 2 * MAX_INCARNATION_DISTANCE, "not near"),
        (3, HIGHEST_LEVEL, 1, 101, "not above 101"),
        (3, HIGHEST_LEVEL, 0, 102, "peer 0 leads"),
        (3, HIGHEST_LEVEL, 2, 103, "still running"),
        (3, HIGHEST_LEVEL, 3, 104, "still being added"),
        (3, HIGHEST_LEVEL, 4, 104, "not a voter of this group"),
        (2, HIGHEST_LEVEL, 1, 102, "cannot replace this peer safely"),
    ],
)
def test_a_replacement_is_taken_only_for_a_silent_voter_with_a_later_incarnation(voters, level, peer, incarnation, why):
    lone = LoneCore(voters, 1, level=level).leading()
    lone.beats(9, voters - 1)
    outcome = lone.call("replace_member", peer, incarnation, 0)
    assert why in outcome.why if why else outcome == LogId(2, 3)


def test_one_change_of_the_membership_waits_for_the_last():
    assert LoneCore().call("replace_member", 1, 102, 0) == ReplacementRefused("this peer does not lead")
    lone = LoneCore(level=HIGHEST_LEVEL - 2).leading()
    lone.beats(9, 2)
    for level, last in ((HIGHEST_LEVEL - 2, 2), (HIGHEST_LEVEL - 1, 3), (HIGHEST_LEVEL, 3)):
        lone.call("propose_level", level, 0)
        assert lone.last == last
    assert "try again" in lone.call("replace_member", 1, 102, 0).why


def test_a_replacement_does_not_inherit_what_the_lost_disk_had_acknowledged():
    lone = LoneCore(5).leading()
    lone.propose()
    lone.ack(1)
    lone.beats(9, 2, 3, received=3)
    lone.call("replace_member", 1, 102, 0)
    lone.ack(2, match=3)
    assert lone.state.commit == 2


# --- rounds and times ------------------------------------------------------------------------------------------------


def test_a_read_asks_only_one_follower_also_if_no_other_was_heard_lately():
    lone = LoneCore().leading()
    lone.beats(3, 2)
    lone.call("read", "read")
    assert lone.told(Heartbeat) == [2]


def test_no_group_is_idle_if_the_settings_say_so():
    lone = LoneCore(idle_heartbeat_s=0.125).leading()
    lone.beats(9, 1, 2)
    assert {beat.idle for beat in lone.wait(0.125)} == {False}


def test_a_leader_wakes_when_its_save_becomes_slow_and_when_a_transfer_ends():
    lone = LoneCore(storage_slow_s=1 / 64).leading()
    lone.saves = False
    lone.propose()
    assert lone.core.deadline() == lone.now + 1 / 64
    lone = LoneCore().leading()
    lone.pass_time(1 / 64)
    lone.call("transfer", 1)
    lone.wait(7 / 64)
    lone.beats(7, 1)
    assert lone.core.deadline() == lone.now + 1 / 64


def test_a_failed_read_for_a_peer_that_was_streaming_is_not_repeated_at_once():
    lone = behind(3)
    lone.call("entries_read", EntriesWanted(1, 4), LogId(1, 3), (entry(1, 4),))
    lone.ack(1, match=4)
    lone.call("entries_read", EntriesWanted(1, 5), ZERO_LOG_ID, ())
    assert not lone.effects


@pytest.mark.parametrize("match", [5, 7])
def test_a_check_names_the_last_position_that_a_peer_has_acknowledged_whatever_comes_late(match):
    lone = behind(5)
    lone.ack(1, match=match)
    lone.ack(1, match=5)
    lone.answer(1, match=0, received=0)
    assert [append.prev.index for append in lone.sent(AppendEntries) if not append.entries] == [match]


def test_a_transfer_to_a_peer_that_is_gone_only_runs_out():
    lone = LoneCore().leading()
    member_rules.propose_removal(lone.state, lone.state.role, 1, 0, lone.now)
    lone.state.role.transfer_to, lone.state.role.transfer_until = 1, lone.now + 0.125
    lone.settle()
    lone.beats(1, 2)
    assert lone.propose() == LogId(2, 4)


def test_what_a_peer_acknowledged_while_it_healed_is_committed_as_soon_as_it_counts():
    lone = LoneCore().elected()
    lone.ack(1, counts=False)
    assert lone.state.commit < lone.last
    lone.answer(1, counts=True)
    assert lone.state.commit == lone.last


def test_a_learner_gets_no_entry_before_the_first_one_of_the_term_is_committed():
    lone = LoneCore(3, 1).elected()
    assert lone.told(AppendEntries) == [1, 2]
    lone.ack(1)
    assert lone.told(AppendEntries) == [3]
