"""What a client makes of the servers that reject its access key or its version."""

from pinfold.core.errors import Refusal
from pinfold.loops.client.rejections import Rejections
from pinfold.transport.base import Problem

DIRECTORIES = "leader", "standby"
TIMEOUT = Refusal("DeadlineReached")


def reject(rejections, peer, kind, *, has_reached_directory=False):
    problem = Problem(peer=peer, kind=kind, detail="why")
    return rejections.on_problem(problem, has_reached_directory=has_reached_directory)


def test_calls_fail_once_every_directory_has_refused_the_key():
    rejections = Rejections(DIRECTORIES)
    assert reject(rejections, "node", "UnknownKey") is None
    assert reject(rejections, "leader", "UnknownKey") is None
    assert rejections.explain(TIMEOUT) == TIMEOUT
    assert reject(rejections, "standby", "UnknownKey").reason == "Forbidden"


def test_key_refusal_explains_silence_until_a_directory_responds():
    rejections = Rejections(DIRECTORIES)
    for directory in DIRECTORIES:
        reject(rejections, directory, "UnknownKey")
    assert rejections.explain(Refusal("Pinned")) == Refusal("Pinned")
    rejections.on_message("node")
    assert rejections.explain(TIMEOUT).reason == "Forbidden"
    rejections.on_message("leader")
    assert rejections.explain(TIMEOUT) == TIMEOUT


def test_version_mismatch_explains_silence_until_that_server_responds():
    rejections = Rejections(DIRECTORIES)
    reject(rejections, "node", "WrongVersion")
    rejections.on_message("leader")
    assert rejections.explain(TIMEOUT).detail == "WrongVersion at node: why"
    rejections.on_message("node")
    assert rejections.explain(TIMEOUT) == TIMEOUT


def test_version_mismatch_fails_calls_only_before_the_first_contact():
    rejections = Rejections(("leader",))
    assert reject(rejections, "leader", "BadBytes") is None
    assert reject(rejections, "leader", "WrongVersion", has_reached_directory=True) is None
    assert reject(rejections, "leader", "WrongVersion").reason == "Unreachable"


def test_rejection_counts_only_until_the_next_message_or_failure_of_the_calls():
    rejections = Rejections(DIRECTORIES)
    reject(rejections, "leader", "UnknownKey")
    rejections.on_message("leader")
    assert reject(rejections, "standby", "UnknownKey") is None
    assert reject(rejections, "leader", "UnknownKey") is not None
    assert reject(rejections, "leader", "UnknownKey") is None
