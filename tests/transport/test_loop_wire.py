"""A custom transport with only the methods of `LoopWire` serves as a `Transport`."""

from contextlib import closing
from unittest.mock import Mock, call

from pinfold.transport.loop_wire import LoopWire, adapt_wire
from pinfold.transport.zmq import ClientWire


def test_calls_reach_the_custom_transport():
    custom = Mock(spec=LoopWire)
    wire = adapt_wire(custom)
    wire.send("node", "message")
    wire.wake()
    assert wire.close() == 0
    assert custom.mock_calls == [call.send("node", "message"), call.wake(), call.close()]


def test_full_transport_keeps_its_optional_parts():
    with closing(ClientWire("client/a")) as wire:
        assert adapt_wire(wire) is wire
