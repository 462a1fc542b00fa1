"""What an engine logs about the sources whose hits it declines."""

import logging

import pytest

from pinfold.engines.rates import SAMPLES, LoadSample, Rates
from pinfold.engines.source_log import SourceLog

SSD = "/n1/SSD"
DRAM = "east/n2/DRAM"
BACK = "pinfold: loading hits from n1/SSD again"


class Engine:
    def __init__(self, caplog):
        caplog.set_level(logging.INFO)
        self._caplog = caplog
        self.rates = Rates()
        self.log = SourceLog(self.rates, logging.getLogger(__name__))

    def record(self, seconds, now_s=0, source=SSD, chunks=8, **fields):
        self.rates.record_load(LoadSample(0, source, chunks, seconds, **fields))
        self.log.note_sample(source, now_s)

    def take_lines(self):
        lines = self._caplog.messages
        self._caplog.clear()
        return lines


@pytest.fixture
def engine(caplog):
    return Engine(caplog)


def test_timeout_is_logged_once_and_so_is_its_end(engine):
    for now_s in (0, 100):
        engine.record(2, now_s, has_timed_out=True)
        engine.log.note_timeout(SSD, now_s)
    [line] = engine.take_lines()
    assert "hits from n1/SSD, because a load from it has timed out" in line
    for _ in range(2):
        engine.record(0.01, is_probe=True)
    assert engine.take_lines() == [BACK]


def test_slowest_source_is_off_until_the_declined_hit_would_load(engine):
    for _ in range(SAMPLES):
        engine.record(4)
        engine.record(0.1, source=DRAM)
    engine.log.note_slow_load({DRAM: 8, SSD: 8}, prefill_s=1, now_s=0)
    [line] = engine.take_lines()
    assert "n1/SSD, because it is too slow: 16 chunks take 4.10 s to load, and 1.00 s" in line
    engine.record(0.01, chunks=1)
    engine.record(3, is_probe=True)
    assert engine.take_lines() == []
    engine.record(1, is_probe=True)
    assert engine.take_lines() == [BACK]


def test_flapping_source_logs_two_lines_a_minute(engine):
    for now_s in range(180):
        engine.record(2, now_s, has_timed_out=True)
        engine.record(0.01, now_s, is_probe=True)
    assert [line == BACK for line in engine.take_lines()] == [False, True] * 3


def test_outage_that_began_in_a_quiet_minute_is_logged_after_it(engine):
    engine.record(2, has_timed_out=True)
    engine.record(0.01, is_probe=True)
    engine.take_lines()
    engine.record(2, now_s=1, has_timed_out=True)
    assert engine.take_lines() == []
    engine.log.note_timeout(SSD, now_s=60)
    assert len(engine.take_lines()) == 1


def test_timeout_uses_up_no_other_sources_or_reasons_line(engine):
    engine.record(2, has_timed_out=True)
    engine.record(2, source=DRAM, has_timed_out=True)
    engine.record(2, is_probe=True)
    engine.log.note_slow_load({SSD: 8}, prefill_s=0.1, now_s=1)
    _, other, _, slow = engine.take_lines()
    assert DRAM in other
    assert "too slow" in slow


def test_busy_link_is_logged_once_a_minute(engine):
    for now_s in range(120):
        engine.log.note_busy_link({SSD: 8}, prefill_s=1, now_s=now_s)
    assert ["n1/SSD, because of other loads" in line for line in engine.take_lines()] == [True] * 2
