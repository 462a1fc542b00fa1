"""The tests that start real processes on real time, each with its reason.

All others use the launcher (`tests/support/launcher`). An entry is a folder, a file or a test.
"""

from tests.suites import is_within

TESTS_BY_REASON = {
    "A fork hides a missing import, and a slow clock a default that is too short.": (
        "tests/processes/test_smoke.py",
    ),
    "etcd keeps real time.": (
        "tests/backends/etcd",
        "tests/client/test_engine_outage.py::test_engine_keeps_its_hits_while_etcd_is_down",
        "tests/processes/test_doctor_roles.py::test_each_host_gets_the_checks_of_its_role",
        "tests/processes/test_site.py::test_etcd_store_refuses_another_cell",
        "tests/processes/test_site.py::test_unnamed_store_is_claimed_only_by_its_own_cell",
        "tests/processes/test_site.py::test_key_commands_change_every_cell_in_etcd",
        "tests/processes/test_site.py::test_revocation_ignores_a_partial_endpoint_list",
        "tests/processes/test_site_state.py::test_other_site_cannot_use_an_etcd_store",
        "tests/processes/test_site_state.py::test_new_cell_starts_with_the_sites_limits",
        "tests/processes/test_site_state.py::test_removed_cell_leaves_no_data",
    ),
    "Engines keep real time.": ("tests/engines",),
    "Earlier releases keep real time.": ("tests/compatibility",),
    "They run the demo, benchmarks, examples and deployments as a user does.": (
        "tests/deploy",
        "tests/project",
        "tests/workloads",
    ),
    "A script or a shell starts their servers.": (
        "tests/cli/test_up_arguments.py::test_up_warns_that_other_hosts_cannot_reach_its_nodes",
        "tests/embed/test_suite.py::test_suite_passes_host_with_a_process_for_each_server",
        "tests/processes/test_cluster_zmq.py::test_cluster_processes_exit_when_their_parent_is_killed",
        "tests/transport/test_zmq_wire.py::test_server_pause_kill_and_return_are_detected",
    ),
    "They compare processes with different hash seeds, and a fork keeps its parent's.": (
        "tests/verify",
    ),
    "It counts a thread's wakeups, and a stall is one.": (
        "tests/processes/test_stream_faults.py::test_idle_stream_never_wakes_its_thread",
    ),
    "The chaos kit is public, and keeps real time.": (
        "tests/backends/test_tier_bucket.py::test_cluster_survives_expiry_and_store_faults",
        "tests/client/test_engine_outage.py::test_loaded_prompts_hit_while_the_directory_is_frozen",
        "tests/metrics/test_metrics.py::test_node_without_threads_counts_resource_errors",
        "tests/processes/test_broken_links.py",
        "tests/processes/test_chaos_kit.py",
        "tests/processes/test_chaos_own_system.py",
        "tests/processes/test_clean_stop.py::test_rolling_restart_of_full_nodes_keeps_used_and_held_chunks",
        "tests/processes/test_cluster_zmq.py::test_first_sigterm_flushes_to_ssd_and_second_exits_now",
        "tests/processes/test_operator.py::test_directory_on_a_full_disk_serves_reads_and_recovers",
        "tests/processes/test_partial_failures.py",
        "tests/processes/test_partial_hits.py::test_hung_store_fails_its_reads_and_delays_no_other",
        "tests/processes/test_remote_loads.py::test_ended_load_never_writes_to_the_buffer",
        "tests/processes/test_remote_loads.py::test_slow_reader_of_an_evicted_group_gets_a_miss",
        "tests/processes/test_remote_loads.py::test_slow_writer_never_overwrites_the_next_group",
        "tests/processes/test_resource_limits.py",
        "tests/processes/test_run_features.py",
        "tests/processes/test_stalled_clients.py",
        "tests/processes/test_stalled_streams.py",
        "tests/processes/test_unwritable_disk.py",
    ),
}


def find_reason_for_real_time(test_id):
    """Return why a test runs on real time, or "" if it does not."""
    for reason, entries in TESTS_BY_REASON.items():
        if any(is_within(test_id, entry) for entry in entries):
            return reason
    return ""
