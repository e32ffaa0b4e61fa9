"""What a benchmark computes from what it saw: quantiles, loads, what others print."""

from __future__ import annotations

import json
import math
import os
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shardkv.tools.bench import redis
from shardkv.tools.bench.etcd import (
    RESULT_LINE_PREFIX,
    BadOutput,
    EtcdSystem,
    fsync_count_in_metrics,
    lua_script,
    parse_generator_output,
    put_transaction_bodies,
    workload_json_for_go_generator,
)
from shardkv.tools.bench.kv import _is_comparable, measurement_warnings
from shardkv.tools.bench.report import (
    Histogram,
    file_system_type_from_mounts,
    machine_warnings,
    median,
    parse_usage,
    quantile,
    read_process_usage,
    relative_range,
    round_for_json,
    summarize_rounds,
)
from shardkv.tools.bench.system import LOAD_GENERATOR_NAME, Sample
from shardkv.tools.bench.workload import (
    LoadGeneratorJob,
    LoadPoint,
    Plan,
    Workload,
    custom_plan,
    draw_key_numbers,
    full_plan,
    quick_plan,
    standard_plan,
)

# --- numbers ---------------------------------------------------------------------------------------------------------


def test_a_histogram_knows_every_quantile_to_within_one_percent() -> None:
    rng = Random(7)
    times = [rng.lognormvariate(-7, 2) for _ in range(20_000)]
    found = Histogram.of(times)
    assert found.total == len(times)
    for share in (0.001, 0.5, 0.9, 0.99, 0.999, 1.0):
        assert found.quantile(share) == pytest.approx(quantile(times, share), rel=0.01)


def test_histograms_of_parts_are_the_histogram_of_all() -> None:
    times = [Random(number).random() for number in range(100)]
    parts = Histogram.of(times[:30])
    parts.add(Histogram.read(json.loads(json.dumps(Histogram.of(times[30:]).counts))))
    assert parts == Histogram.of(times)


def test_without_values_there_is_no_quantile_median_or_spread() -> None:
    assert all(
        math.isnan(found) for found in (quantile([], 0.5), median([]), relative_range([]), Histogram().quantile(0.5))
    )


def test_median_and_spread() -> None:
    assert median([3.0, 1.0, 2.0]) == 2.0
    assert median([4.0, 1.0, 2.0, 3.0]) == 2.5
    assert relative_range([90.0, 100.0, 120.0]) == pytest.approx(0.3)
    assert quantile([1.0, 2.0, 3.0, 4.0], 0.5) == 2.0


def test_figures_over_rounds_leave_out_what_a_round_has_not() -> None:
    found = summarize_rounds([{"a": 1.0, "b": None}, {"a": 3.0, "b": 2.0}])
    assert found == {"a": {"median": 2.0, "spread": 1.0, "rounds": [1.0, 3.0]}}


def test_json_has_no_more_digits_than_are_known_and_no_nan() -> None:
    assert round_for_json({"a": [1.23456789, math.nan], "b": (7, "x")}) == {"a": [1.2346, None], "b": [7, "x"]}


def test_cpu_is_told_per_operation_and_role() -> None:
    cpu = {"server-1-0": 0.5, "server-1-1": 0.2, "server-1-2": 0.2, "server-0-0": 9.0, LOAD_GENERATOR_NAME: 0.1}
    roles = {"server-1-0": "leader", "server-1-1": "follower", "server-1-2": "follower"}
    sample = Sample(Histogram.of([0.001] * 600), Histogram.of([0.002] * 400), 2.0, cpu, roles, requests=100, syncs=50)
    found = sample.figures()
    assert (found["ops_per_s"], found["rpcs_per_op"], found["syncs_per_op"]) == (500.0, 0.1, 0.05)
    assert [round(found[f"{role}_cpu_us"] or 0) for role in ("leader", "follower", "load")] == [500, 400, 100]
    assert found["messages_per_op"] is None
    assert found["load_busy"] == pytest.approx(0.05)
    assert found["p50_ms"] == pytest.approx(1.0, rel=0.01) and found["p99_ms"] == pytest.approx(2.0, rel=0.01)


# --- the machine -----------------------------------------------------------------------------------------------------


def test_cpu_time_and_memory_are_read_whatever_the_process_is_called() -> None:
    stat = "17 (a ) b (c) S 1 17 17 0 -1 4194560 900 0 0 0 250 50 0 0 20 0 3 0 100 0 0"
    found = parse_usage(stat, "Name:\ta ) b (c\nRssAnon:\t    1000 kB\nRssFile:\t 7 kB\n")
    assert (found.cpu_s, found.memory_bytes) == (pytest.approx(3.0), 1_024_000)
    assert parse_usage(stat, "Name:\tzombie\n").memory_bytes == 0


def test_the_file_system_is_that_of_the_deepest_mount_above() -> None:
    mounts = ["/dev/a / ext4 rw 0 0", "tmpfs /tmp tmpfs rw 0 0", "/dev/b /tmp/with\\040space xfs rw 0 0", "broken"]
    assert file_system_type_from_mounts(Path("/var/lib"), mounts) == "ext4"
    assert file_system_type_from_mounts(Path("/tmp/x"), mounts) == "tmpfs"
    assert file_system_type_from_mounts(Path("/tmp/with space/x"), mounts) == "xfs"
    assert file_system_type_from_mounts(Path("/tmpfile"), mounts) == "ext4"


def test_figures_from_memory_or_from_a_busy_machine_carry_a_warning() -> None:
    assert machine_warnings({"file_system": "ext4", "cores": 2, "load_average": 0.4}) == []
    assert [
        "tmpfs" in line for line in machine_warnings({"file_system": "tmpfs", "cores": 2, "load_average": 3.5})
    ] == [
        True,
        False,
    ]


# --- loads -----------------------------------------------------------------------------------------------------------


def test_uniform_keys_are_all_drawn_and_zipf_keys_by_their_rank() -> None:
    uniform = Counter(draw_key_numbers("uniform", 100, Random(1)))
    assert len(uniform) == 100 and max(uniform.values()) < 3 * min(uniform.values())
    zipf = Counter(draw_key_numbers("zipf", 1000, Random(1)))
    (_, first), (_, second) = zipf.most_common(2)
    assert 1.5 < first / second < 2.7
    assert all(0 <= key < 1000 for key in zipf)


def test_large_values_have_fewer_keys() -> None:
    assert Workload(value_bytes=128).keys == 10_000
    assert Workload(value_bytes=65_536).keys == 1024
    assert Workload(value_bytes=1 << 20).keys == 64


def test_a_job_is_read_as_it_was_written() -> None:
    job = LoadGeneratorJob(("127.0.0.1:1",), Workload("95/5", 8, 16, "zipf", "client", 0), 0.5, 2.0, 7, fill=(3, 9))
    assert LoadGeneratorJob.read(json.loads(json.dumps(job.to_json()))) == job


def test_the_default_varies_one_factor_at_a_time() -> None:
    base = LoadPoint(Workload())
    for point in standard_plan().points:
        load = point.workload
        changed = [load.clients != 64, load.value_bytes != 128, load.choice != "uniform", load.connections != 1]
        special = load.driver == "client" or point.lease_reads
        assert sum([*changed, point.groups != base.groups]) <= 1 or special


def test_the_forms_take_as_long_as_they_say() -> None:
    assert quick_plan().seconds(1) < 120
    assert standard_plan().seconds(1) < 600 and standard_plan().seconds(2) < 900
    assert len(full_plan().points) > len(standard_plan().points)
    for plan in (quick_plan(), standard_plan(), full_plan()):
        assert len(set(plan.points)) == len(plan.points)


def test_given_lists_are_combined_and_the_rest_is_the_base() -> None:
    plan = custom_plan(Plan((LoadPoint(Workload()),)), clients=(1, 8), operations=("get",), groups=(1, 2))
    assert [(p.workload.operation, p.workload.clients, p.groups) for p in plan.points] == [
        ("get", 1, 1),
        ("get", 8, 1),
        ("get", 1, 2),
        ("get", 8, 2),
    ]
    assert custom_plan(plan) is plan


def test_a_load_generator_without_time_left_is_not_passed_over() -> None:
    def result(busy: float, repeated: float) -> dict[str, Any]:
        figures = summarize_rounds([{"load_busy": busy, "repeated": repeated}, {"load_busy": busy, "repeated": 0.0}])
        return {"point": "put", "system": "shardkv", "figures": figures}

    assert measurement_warnings([result(0.5, 0)]) == []
    (busy,) = measurement_warnings([result(0.97, 0)])
    assert "97 % of a core" in busy and "--generators" in busy
    (repeated,) = measurement_warnings([result(0.1, 3)])
    assert "3 requests were sent again" in repeated


# --- wrk and etcd ----------------------------------------------------------------------------------------------------

OUTPUT = """Running 1s test @ http://127.0.0.1:2379
  1 threads and 2 connections
  Thread Stats   Avg      Stdev     Max   +/- Stdev
{line}
Requests/sec:   1500.00
"""
LINE = RESULT_LINE_PREFIX + '{"duration_us":2000000,"requests":3,"status":1,"socket":2,"latencies":[[1000,2],[4000,1]]}'


def test_what_wrk_prints_is_read() -> None:
    found = parse_generator_output(OUTPUT.format(line=LINE))
    assert (found.seconds, found.failed, found.broken, found.latencies.total) == (2.0, 1, 2, 3)
    assert found.latencies.quantile(0.5) == pytest.approx(0.001, rel=0.01)
    assert found.latencies.quantile(1.0) == pytest.approx(0.004, rel=0.01)


@pytest.mark.parametrize(
    "line", ["", RESULT_LINE_PREFIX + "nothing", RESULT_LINE_PREFIX + '{"duration_us":1}', LINE + "\n" + LINE]
)
def test_other_output_of_wrk_is_refused_by_name(line: str) -> None:
    with pytest.raises(BadOutput, match="the load generator printed"):
        parse_generator_output(OUTPUT.format(line=line))


def test_the_script_of_wrk_has_the_keys_the_value_and_the_mix() -> None:
    made = lua_script(Workload("get", value_bytes=16), Random(1))
    assert made.count('"YmVuY2gtMTYt') == 10_000  # "bench-16-"
    assert "local gets = {1,1," in made and "0" not in made.partition("local gets = {")[2].partition("}")[0]


def test_all_keys_are_in_transactions_of_limited_size() -> None:
    bodies = put_transaction_bodies([b"%d" % number for number in range(10)], bytes(300), most_bytes=1000, most=100)
    sizes = [len(json.loads(body)["success"]) for body in bodies]
    assert sizes == [2, 2, 2, 2, 2]
    assert [len(json.loads(b)["success"]) for b in put_transaction_bodies([b"a", b"b", b"c"], b"v", 1 << 20, 2)] == [
        2,
        1,
    ]


def test_the_barriers_of_etcd_are_those_of_its_log_and_twice_the_commits_of_its_database() -> None:
    metrics = (
        "# HELP etcd_disk_wal_fsync_duration_seconds x\netcd_disk_wal_fsync_duration_seconds_count 10\n"
        "etcd_disk_backend_commit_duration_seconds_count 3\netcd_disk_wal_fsync_duration_seconds_sum 0.5\n"
    )
    assert fsync_count_in_metrics(metrics) == 16


def test_the_go_client_of_etcd_is_given_keys_a_value_and_a_mix() -> None:
    load = json.loads(workload_json_for_go_generator(Workload("95/5", 8, 16, keys_max=10), Random(1)))
    assert len(load["keys"]) == 10 and len(load["draws"]) == len(load["gets"]) > load["start"] >= 0
    assert set(load["draws"]) == set(range(10))
    assert 0.9 < sum(load["gets"]) / len(load["gets"]) < 1


REDIS = """====== SET ======
  4 requests completed in 0.50 seconds
  2 parallel clients

Latency by percentile distribution:
0.000% <= 1.000 milliseconds (cumulative count 1)
50.000% <= 2.000 milliseconds (cumulative count 3)
100.000% <= 9.000 milliseconds (cumulative count 4)

Cumulative distribution of latencies:
0.000% <= 0.103 milliseconds (cumulative count 0)
100.000% <= 9.103 milliseconds (cumulative count 4)
"""


def test_zipf_keys_are_compared_with_etcd_but_not_with_redis_whose_benchmark_cannot_draw_them() -> None:
    uniform, zipf = LoadPoint(Workload("put")), LoadPoint(Workload("put", choice="zipf"))
    assert _is_comparable(uniform, redis.RedisSystem)
    assert not _is_comparable(zipf, redis.RedisSystem)
    assert _is_comparable(zipf, EtcdSystem)


def test_what_redis_benchmark_prints_is_read() -> None:
    latencies, seconds = redis.parse_benchmark_output(REDIS)
    assert (latencies.total, seconds) == (4, 0.5)
    assert latencies.quantile(0.5) == pytest.approx(0.002, rel=0.1)
    with pytest.raises(BadOutput, match="no results"):
        redis.parse_benchmark_output("Could not connect to Redis at 127.0.0.1:1")


@pytest.mark.linux("shardkv bench")
def test_the_time_of_a_process_is_what_it_used() -> None:
    used, found = sum(os.times()[:2]), read_process_usage(os.getpid())
    assert found is not None and abs(found.cpu_s - used) < 1.0
