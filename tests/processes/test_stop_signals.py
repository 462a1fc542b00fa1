"""Which signals stop a server, and which end its stop."""

import os
import signal
from signal import SIGHUP, SIGINT, SIGTERM
from types import SimpleNamespace

import pytest

from pinfold.processes import serving
from pinfold.processes.serving import NODES_FD_VARIABLE, STOP_SIGNALS, ProcessHost


class EndedError(Exception):
    pass


def end(*_):
    raise EndedError


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Also make `end` the handler outside a host."""
    clock = SimpleNamespace(now_s=100)
    monkeypatch.setattr(serving, "perf_counter", lambda: clock.now_s)
    monkeypatch.setattr(serving, "atexit", SimpleNamespace(register=lambda *_: None))
    previous = {number: signal.signal(number, end) for number in STOP_SIGNALS}
    yield clock
    for number, handler in previous.items():
        signal.signal(number, handler)


@pytest.fixture
def make_pipe():
    files = []

    def make():
        reader, writer = os.pipe()
        files.extend([os.fdopen(reader, "rb"), os.fdopen(writer, "wb", 0)])
        return reader, files[-1]

    yield make
    for file in files:
        file.close()


def is_ended_by(number):
    try:
        signal.raise_signal(number)
    except EndedError:
        return True
    return False


@pytest.mark.parametrize(
    ("first", "after_s", "second", "ends"),
    [
        (SIGTERM, 0.9, SIGTERM, False),
        (SIGINT, 0.9, SIGTERM, False),
        (SIGTERM, 1, SIGTERM, True),
        (SIGTERM, 1, SIGINT, True),
        (SIGTERM, 9, SIGHUP, False),
        (SIGHUP, 9, SIGTERM, False),
    ],
)
def test_only_a_deliberate_second_signal_ends_a_stop(clock, first, after_s, second, ends):
    with ProcessHost() as host:
        host.on_second_signal = end
        assert not is_ended_by(first)
        clock.now_s += after_s
        assert (is_ended_by(second), host.stop_reason) == (ends, first.name)


def test_child_ignores_repeats_until_its_parent_exits(clock, make_pipe):
    reader, writer = make_pipe()
    with ProcessHost(reader) as host:
        host.on_second_signal = end
        results = []
        for number in range(4):
            if number == 2:
                writer.close()
                host.wait(0)
            clock.now_s += 9
            results.append(is_ended_by(SIGTERM))
        assert results == [False, False, False, True]
        assert reader not in host.fds, "the loop would poll without pause"


def test_ignored_hangup_stays_ignored():
    signal.signal(SIGHUP, signal.SIG_IGN)
    with ProcessHost() as host:
        signal.raise_signal(SIGHUP)
        assert not host.stop_reason


def test_repeat_does_not_end_a_process_that_is_closing(clock):
    with ProcessHost():
        signal.raise_signal(SIGTERM)
    assert not is_ended_by(SIGTERM)
    clock.now_s += 1
    assert is_ended_by(SIGTERM)


def test_host_that_was_not_stopped_restores_the_handlers():
    with ProcessHost():
        pass
    assert is_ended_by(SIGTERM)


@pytest.mark.parametrize("up", ["runs on", "stops", "is killed"])
def test_directory_of_up_serves_while_nodes_may_flush(clock, make_pipe, monkeypatch, up):
    parent_fd, parent = make_pipe()
    nodes_fd, nodes = make_pipe()
    monkeypatch.setenv(NODES_FD_VARIABLE, str(nodes_fd))
    with ProcessHost(parent_fd) as host:

        def is_stopping_after(seconds):
            clock.now_s += seconds
            host.wait(0)
            return host.is_stopping()

        signal.raise_signal(SIGTERM)
        assert not is_stopping_after(0.5)
        if up == "stops":
            nodes.write(b".")
        elif up == "is killed":
            parent.close()
        assert is_stopping_after(0.5) is (up == "runs on")
        nodes.close()
        assert is_stopping_after(0)


@pytest.mark.parametrize("number", [SIGINT, SIGTERM])
def test_other_ignored_signals_still_stop_a_server(number):
    """A shell without job control starts its background commands with SIGINT ignored."""
    signal.signal(number, signal.SIG_IGN)
    with ProcessHost() as host:
        signal.raise_signal(number)
        assert host.stop_reason == number.name


def test_child_stops_when_its_parent_exits(make_pipe):
    reader, writer = make_pipe()
    with ProcessHost(reader) as host:
        writer.close()
        host.wait(0)
        assert host.stop_reason == "the parent process exited"


def test_late_repeat_does_not_end_a_child_that_is_closing(clock, make_pipe):
    reader, _ = make_pipe()
    with ProcessHost(reader):
        signal.raise_signal(SIGTERM)
    clock.now_s += 9
    assert not is_ended_by(SIGTERM)


def test_stopped_process_ignores_signals_while_the_interpreter_exits(monkeypatch):
    exit_calls = []
    monkeypatch.setattr(serving.atexit, "register", lambda *call: exit_calls.append(call))
    with ProcessHost():
        signal.raise_signal(SIGTERM)
    for function, *arguments in exit_calls:
        function(*arguments)
    assert set(map(signal.getsignal, STOP_SIGNALS)) == {signal.SIG_IGN}
