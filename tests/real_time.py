"""The tests that run on real time and without stalls, each with its reason.

All others run on the slow clock (`tests/support/launcher`). An entry is a folder, a file or a test.
"""

from tests.suites import is_within

TESTS_BY_REASON = {
    "A fork hides a missing import, and a slow clock a default that is too short.": (
        "tests/processes/test_smoke.py",
    ),
    "etcd keeps real time.": (
        "tests/backends/etcd",
        "tests/client/test_engine_outage.py::test_engine_keeps_its_hits_while_etcd_is_down",
        "tests/processes/test_closed_cluster.py::test_store_with_an_allowlist_needs_a_key",
        "tests/processes/test_closed_cluster.py::test_store_with_only_revoked_keys_needs_a_key",
        "tests/processes/test_closed_cluster.py::test_open_etcd_fails_only_a_cluster_with_keys",
        "tests/processes/test_key_lists.py",
        "tests/processes/test_retired_key.py::test_standby_with_the_key_fails_the_command",
        "tests/processes/test_upgrade_status.py::test_releases_cover_nodes_and_unlisted_standbys",
        "tests/processes/test_closed_cluster.py::test_doctor_tries_an_anonymous_write",
        "tests/processes/test_closed_cluster.py::test_status_shows_that_an_anonymous_etcd_is_allowed",
        "tests/processes/test_revocation.py::test_revoked_key_outlasts_older_files_and_a_failover",
        "tests/processes/test_revocation.py::test_directory_revokes_again_what_etcd_has_lost",
        "tests/processes/test_revocation.py::test_revoked_key_moves_with_the_metadata",
        "tests/processes/test_revocation.py::test_more_keys_than_fit_a_transaction_are_revoked",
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
        "tests/workloads/test_demo.py",
        "tests/workloads/test_fault_soak.py",
        "tests/workloads/test_soak.py",
    ),
    "It counts a thread's wakeups, and a stall is one.": (
        "tests/processes/test_stream_faults.py::test_idle_stream_never_wakes_its_thread",
    ),
    "They test the public chaos kit and embedding suite, which keep real time.": (
        "tests/embed/test_suite.py",
        "tests/processes/test_chaos_kit.py",
        "tests/processes/test_chaos_own_system.py",
        "tests/processes/test_chaos_workers.py",
    ),
}


def find_reason_for_real_time(test_id):
    """Return why a test runs on real time, or "" if it does not."""
    for reason, entries in TESTS_BY_REASON.items():
        if any(is_within(test_id, entry) for entry in entries):
            return reason
    return ""
