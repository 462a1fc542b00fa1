"""The arithmetic of the reuse model, against hand calculations."""

import pytest
from attrs import evolve

from pinfold.core.directory.policy import reuse_model
from pinfold.core.directory.policy.reuse_model import ClassObservations, ReuseModel
from pinfold.core.state_fields import copy_state

CHUNKS = [number.to_bytes(16) for number in range(1, 129)]
A, B, C, D, E = CHUNKS[:5]
FIRST_SEEN = (True, 0, 0)
X, Y = (False, 1, 0), (False, 2, 0)
DECAY = 127 / 128


def by_age(*values):
    return [*values, *[0] * (64 - len(values))]


def list_classes(model):
    return [kind for _, kind, _ in model.history.values()]


def test_chunk_counts_at_least_as_many_requests_as_its_successor():
    model = ReuseModel(bonus={(False, 2, 1): 30}, period=7)
    old, new = (7, (False, 2, 1), 4), (7, (True, 2, 1), 1)
    assert model.observe_request([A, B, C, D], [1, 3, 0, 0]) == [(30, 4), (30, 4), (0, 1), (0, 1)]
    assert list(model.history.items()) == [(A, old), (B, old), (C, new), (D, new)]
    expected = ClassObservations(by_age(2), by_age(), by_age())
    assert model.classes == {old[1]: expected, new[1]: expected}


@pytest.mark.parametrize(("requests", "level"), [(1, 1), (2, 2), (31, 5), (32, 6), (64, 6)])
def test_new_chunk_is_classed_by_the_requests_of_its_parent(requests, level):
    model = ReuseModel()
    model.observe_request([A, B, C, D], [99, 99, requests, 0])
    assert list_classes(model)[2:] == [(False, level, 0), (True, level, 0)]


@pytest.mark.parametrize(
    ("new", "growth"), [(1, 0), (2, 1), (7, 1), (8, 2), (31, 2), (32, 3), (128, 3)]
)
def test_chunks_are_classed_by_how_many_are_new(new, growth):
    model = ReuseModel()
    model.observe_request(CHUNKS[:new], [0] * new)
    assert list_classes(model) == [(True, 0, growth)] * new


def test_repeated_request_is_a_hit_even_if_nothing_is_cached():
    model = ReuseModel(hits=1, squares=2, period=1)
    for chunk in (A, B, C, D):
        model.observe_request([chunk], [0])
    model.period = 3
    model.classes[FIRST_SEEN].open = by_age(0, 0, 4)
    assert model.observe_request([E, A, B, C], [0, 0, 5, 0]) == [(0, 6), (0, 6), (0, 6), (0, 2)]
    assert (model.hits, model.squares) == (1 + 3, 2 + 9)
    assert model.classes[FIRST_SEEN] == ClassObservations(
        by_age(0, 0, 1), by_age(0, 0, 3), by_age()
    )


@pytest.mark.parametrize(("age", "hits"), [(63, 1), (64, 0)])
def test_reuse_is_counted_for_64_periods(age, hits):
    model = ReuseModel()
    model.observe_request([A], [0])
    model.period = age
    model.observe_request([A], [0])
    assert model.classes[FIRST_SEEN].hits == [0] * 63 + [hits]


@pytest.mark.parametrize(("age", "kept"), [(63, [A, B, C, D, E]), (64, [C, D, E])])
def test_each_chunk_expires_at_most_two_old_ones(age, kept):
    model = ReuseModel(period=1)
    model.observe_request([A, B, C, D], [0] * 4)
    model.period += age
    model.observe_request([E], [0])
    assert list(model.history) == kept


def test_full_history_drops_its_oldest_chunk_as_a_miss(monkeypatch):
    monkeypatch.setattr(reuse_model, "HISTORY_MAX", 2)
    model = ReuseModel()
    for chunk in (A, B, C):
        model.observe_request([chunk], [0])
    assert list(model.history) == [B, C]
    assert model.classes == {FIRST_SEEN: ClassObservations(by_age(2), by_age(), by_age())}


@pytest.mark.parametrize(("sampling", "tracked"), [(1, [A, B, C, D]), (2, [B, D]), (4, [D])])
def test_each_sampled_chunk_is_tracked_once(sampling, tracked):
    model = ReuseModel(sampling=sampling, shadow_max=9)
    model.observe_request([A, B, C, D, D], [0] * 5)
    assert (list(model.history), list(model.shadow)) == (tracked, tracked[::-1])
    assert model.classes[True, 0, 1].open == by_age(len(tracked))


def test_hits_are_compared_with_a_simulated_lru_cache():
    model = ReuseModel(shadow_max=4, gains=10, losses=20)
    model.observe_request([A, B, C], [0, 0, 0])
    assert (model.gains, model.losses, list(model.shadow)) == (10, 20, [C, B, A])
    model.observe_request([A, D, E, B], [1, 1, 1, 0])
    assert (model.gains, model.losses, list(model.shadow)) == (12, 21, [B, E, D, A])
    model.shadow_max = 0
    model.observe_request([B], [1])
    assert (model.gains, model.losses, list(model.shadow)) == (12, 21, [A, B])


@pytest.mark.parametrize(("capacity", "length"), [(0, 64), (259, 64), (260, 65), (4_000, 1_000)])
def test_period_lasts_a_quarter_of_the_capacity_or_64_groups(capacity, length):
    model = ReuseModel(period_began=10)
    model.advance_observation_period(10 + length - 1, capacity)
    assert model == ReuseModel(period_began=10, shadow_max=capacity)
    model.advance_observation_period(10 + length, capacity)
    assert (model.period, model.period_began) == (1, 10 + length)


@pytest.mark.parametrize(("capacity", "sampling"), [(16_383, 1), (16_384, 2), (32_768, 4)])
def test_large_cache_is_sampled(capacity, sampling):
    """64 periods hold 16 times the capacity, of which the model tracks 2**18 chunks."""
    model = ReuseModel()
    for _ in range(2):
        model.advance_observation_period(capacity, capacity)
    assert (model.sampling, model.shadow_max) == (sampling, capacity // sampling)


def test_new_period_ages_and_decays_the_observations():
    model = ReuseModel(period=1, periods_weight=78, sampling=2, hits=128, squares=256)
    model.classes[X] = ClassObservations(by_age(100, 28), by_age(0, 256), by_age(28, 100))
    copied = copy_state(model)
    model.advance_observation_period(100, 101)
    assert model == ReuseModel(
        classes={X: ClassObservations(by_age(0, 100, 28), by_age(0, 254), by_age(127, 127))},
        period=2,
        period_began=100,
        periods_weight=DECAY * (78 + 100 / 2),
        hits=127,
        squares=254,
        shadow_max=50,
    )
    assert copied.classes[X].open == by_age(100, 28)


def test_copy_shares_no_observations():
    model = ReuseModel(shadow_max=9)
    expected = ReuseModel(shadow_max=9)
    for each in (model, expected):
        each.observe_request([A], [0])
    copied = copy_state(model)
    model.observe_request([A, B], [1, 0])
    assert copied == expected


@pytest.mark.parametrize(
    ("trust", "gains", "losses", "expected"),
    [(0.5, 6, 1, 0.5 + 0.3 * 5 / (8 + 254 / 128)), (0.9, 99, 0, 1), (0.2, 0, 99, 0.1)],
)
def test_trust_follows_the_lead_over_lru(trust, gains, losses, expected):
    model = ReuseModel(hits=128, squares=256, trust=trust, gains=gains, losses=losses)
    model.advance_observation_period(64, 0)
    assert (model.trust, model.gains, model.losses) == (pytest.approx(expected), 0, 0)


@pytest.mark.parametrize(("capacity", "bonus"), [(400, 400), (160, 160)])
def test_bonus_is_the_trusted_lifetime_beyond_lru_after_one_turnover(monkeypatch, capacity, bonus):
    """The class is kept three times as long as under LRU, and the initial trust is one half."""
    monkeypatch.setattr(ReuseModel, "_choose_retention_times", lambda _, budget: {X: 3 * budget})
    model = ReuseModel()
    bonuses = []
    for period in range(1, 6):
        model.advance_observation_period(150 * period, capacity)
        bonuses.append(model.bonus)
    assert bonuses == [{}, {}, {}, {}, {X: bonus}]


def test_hit_rates_are_the_pooled_rates_corrected_by_the_class():
    """The pooled rates predict 5, 5 and 1 hits, so the scale is (16 + 2) / (6 + 2)."""
    observed = ClassObservations([], [3, 6, 10], [7, 14, 0])
    rates = reuse_model._estimate_hit_rates(observed, [0.5, 0.25, 0.1], 2)
    assert rates == pytest.approx([22.5 / 53, 18 / 53, 10.8 / 17])
    certain = ClassObservations([], [10, 100], [0, 0])
    assert reuse_model._estimate_hit_rates(certain, [0.9, 0.1], 2)[0] == 0.9999


@pytest.mark.parametrize(
    ("rates", "steps"),
    [
        ((0.5, 0.5, 0.25), [(1 / 4, 3 / 8, 1.5), (1 / 16, 7 / 32, 2.5), (0, 61 * 3 / 16, 63.5)]),
        ((0.5, 0, 0.5, 0.25), [(5 / 16, 35 / 32, 3.5), (0, 60 * 3 / 16, 63.5)]),
        (
            (0, 0.5, 0.25, 0.125, 0.25),
            [
                (1 / 2, 3 / 4, 1.5),
                (1 / 8, 7 / 16, 2.5),
                (33 / 256, 327 / 512, 4.5),
                (0, 59 * 63 / 256, 63.5),
            ],
        ),
    ],
)
def test_retention_steps_are_merged_until_their_yield_falls(rates, steps):
    assert reuse_model._list_marginal_gains_of_longer_retention(by_age(*rates)) == steps


@pytest.mark.parametrize(
    ("budget", "x", "y"),
    [
        (0.5, 0.5, 0.5),
        (1 + 3 / 8, 1, 0.5),
        (1 + 3 / 4, 1.5, 0.5),
        (1 + 3 / 4 + 13 / 32, 1.5, 1),
        (1 + 3 / 4 + 13 / 16 + 7 / 32, 2, 1.5),
        (100, 2.5, 1.5),
    ],
)
def test_capacity_goes_to_the_steps_with_the_highest_yield(monkeypatch, budget, x, y):
    """X has 2 arrivals and Y has 8, and their first half period costs 1 in total.

    By falling yield, the steps then cost 3/4 (X), 13/16 (Y) and 7/16 (X).
    """
    model = ReuseModel(periods_weight=20, hits=15, squares=29)
    model.classes[Y] = ClassObservations([], by_age(4), by_age(156))
    model.classes[X] = ClassObservations([], by_age(10), by_age(30))

    def estimate(observed, pooled, prior):
        assert (pooled, prior) == (by_age(14 / (1 + 14 + 186)), 8 * 30 / 16)
        return by_age(0.5, 0.5, 0.25) if observed is model.classes[X] else by_age(0.875, 0.375)

    monkeypatch.setattr(reuse_model, "_estimate_hit_rates", estimate)
    assert model._choose_retention_times(budget) == {X: x, Y: y}
    assert evolve(model, squares=30)._choose_retention_times(budget) == {}, "too few hits"
