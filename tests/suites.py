"""The split of the tests between `make test` and `make test-extended`.

A test is in the extended suite if it is listed here or marked `slow`. Every other test is in the
product suite, so each test is in exactly one. An entry is a folder, a file or a test function.
"""

PRODUCT, EXTENDED = SUITES = ("product", "extended")

EXTENDED_TESTS = (
    # Tools, and the project itself.
    "tests/project",
    "tests/verify",
    "tests/workloads",
    # Real processes and external servers.
    "tests/processes",
    "tests/compatibility",
    "tests/metrics",
    "tests/cli",
    "tests/deploy",
    "tests/engines",
    "tests/backends/etcd",
    "tests/backends/test_tier_bucket.py",
    "tests/backends/test_tier_redis.py",
    "tests/backends/test_tier_remote.py::test_processes_use_shared_store_concurrently",
    "tests/client/test_client_cluster.py::test_killing_a_reader_or_node_never_yields_wrong_bytes",
    "tests/settings/test_policies.py::test_cluster_runs_custom_policies",
    "tests/settings/test_policies.py::test_directory_names_the_policy_that_it_cannot_import",
    "tests/transport/test_zmq_wire.py::test_server_pause_kill_and_return_are_detected",
    # Tests of the verification tools and the conformance suites.
    "tests/backends/test_blob_contract.py",
    "tests/backends/test_store_kit.py",
    "tests/backends/test_tier_blobs.py",
    "tests/backends/test_tier_kit.py",
    "tests/backends/test_tier_suite_checks.py",
    "tests/cases/test_case_list.py",
    "tests/core/test_symbolic.py",
    "tests/model_based/test_mutants_die.py",
    # Long simulations and stress tests.
    "tests/backends/test_slab.py::test_concurrent_changes_never_tear_a_slab_read",
    "tests/backends/test_tier_ssd.py::test_kill_at_any_step_leaves_whole_copy_or_none",
    "tests/client/test_interrupts.py",
    "tests/core/directory/records/test_preconditions.py",
    "tests/core/test_mixed_sizes.py",
    "tests/embed/test_virtual_races.py",
    "tests/embed/test_virtual_schedules.py",
    "tests/loops/test_isolation.py",
    "tests/loops/test_slow_storage.py",
    "tests/loops/test_takeover.py",
    "tests/model_based/test_arbitrary_messages.py",
    "tests/model_based/test_cluster_model.py",
    "tests/model_based/test_election_model.py",
    "tests/model_based/test_slot_reuse.py",
    "tests/transport/test_zmq_unknown_peers.py",
)

PRODUCT_EXCEPTIONS = (
    "tests/processes/test_directory_process.py",
    "tests/processes/test_keys.py",
    "tests/processes/test_node_process.py",
    "tests/processes/test_node_senders.py",
    "tests/processes/test_smoke.py",
    "tests/verify/test_machine_liveness.py",
)
"""Files in the folders above that stay in the product suite."""

FIRST_TESTS = (
    "tests/compatibility",
    "tests/model_based",
    "tests/processes",
    "tests/project",
    "tests/verify",
    "tests/workloads",
)
"""The folders with the longest files. They start first, so that no worker finishes late."""


def is_within(test_id: str, entry: str) -> bool:
    """Return whether `test_id` is `entry`, or one of its files, tests or parameter sets."""
    return test_id == entry or test_id.startswith((f"{entry}/", f"{entry}::", f"{entry}["))


def is_listed_as_extended(test_id: str) -> bool:
    """Return whether the lists above put a test, or a whole file, into the extended suite."""
    return any(is_within(test_id, entry) for entry in EXTENDED_TESTS) and not any(
        is_within(test_id, entry) for entry in PRODUCT_EXCEPTIONS
    )


def find_suite(item) -> str:
    """Return the suite of a collected test."""
    is_extended = is_listed_as_extended(item.nodeid) or item.get_closest_marker("slow")
    return EXTENDED if is_extended else PRODUCT
