"""Chaos tests of system.py. Run `pytest` in this folder."""

import socket
import sys
from contextlib import ExitStack, closing

import pytest
import system

from pinfold.embed import BlockingClientEndpoint, CallFailed, Layout, ServingThread, chain_keys
from pinfold.testing import ClusterOptions

pytest_plugins = ["pinfold.testing.fixtures"]

SERVERS = ("directory", "w1", "w2")
CHAIN = chain_keys(range(64), ("model", "r1"), Layout(), blocks=1, chunk_tokens=16)
CHUNKS = [[bytes([number]) * 4_096] for number in range(len(CHAIN))]


@pytest.fixture
def chaos_options():
    return ClusterOptions(nodes=(), stores=())  # none of pinfold's own servers


@pytest.fixture
def ports():
    """Reserve a port for each process, so that no other socket takes it during a restart."""
    with ExitStack() as stack:
        reserved = {}
        for name in [*SERVERS, "client"]:
            holder = stack.enter_context(socket.socket())
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(("127.0.0.1", 0))  # it does not listen, so the process still can
            reserved[name] = holder.getsockname()[1]
        yield reserved


@pytest.fixture
def cache(chaos_cluster, ports):
    """Start the system, and yield a client in this process that has stored a prompt on w1."""
    peers = {  # each process reaches the others through the relay, where network faults apply
        source: {
            target: chaos_cluster.address(target, source=source, port=port)
            for target, port in ports.items()
        }
        for source in ports
    }
    for name in SERVERS:
        command = [sys.executable, system.__file__, name, ports[name], chaos_cluster.data / name]
        command += [f"{peer}={address}" for peer, address in peers[name].items()]
        chaos_cluster.spawn(name, command, port=ports[name])
    client = BlockingClientEndpoint("client")
    transport = system.Transport(client, ports["client"], peers["client"])
    with closing(transport), ServingThread(client, transport.send), client:
        client.wait_for_nodes("w1", "w2")
        stored = client.store_chain(CHAIN, CHUNKS, run=32, node="w1")
        assert not any(isinstance(each, CallFailed) for each in stored), stored
        yield client


def can_load_prompt(cache):
    return [list(got.data) for got in cache.load_prefix(CHAIN, timeout_ms=1_000)] == CHUNKS


def is_on_w2(cache):
    results = cache.bring_chain(CHAIN, "w2", move=True, timeout_ms=1_000)
    return not any(isinstance(result, CallFailed) for result in results)


def test_prompt_moves_after_a_crash_of_the_directory(chaos_cluster, cache):
    chaos_cluster.kill("directory")
    chaos_cluster.heal()
    chaos_cluster.wait_until(lambda: is_on_w2(cache), what="the prompt to move to w2")
    chaos_cluster.kill("w1")
    chaos_cluster.wait_until(lambda: can_load_prompt(cache), what="a hit on w2")


def test_prompt_misses_only_while_its_worker_is_cut_off(chaos_cluster, cache):
    with chaos_cluster.partition("w1", "client"):
        assert not can_load_prompt(cache)
    chaos_cluster.wait_until(lambda: can_load_prompt(cache), what="a hit after the partition")
