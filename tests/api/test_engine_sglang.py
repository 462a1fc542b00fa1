"""The storage for SGLang, against what is recorded of SGLang. `make engines` runs it under the real one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from pinfold.local import LocalCache
from tests.engine_world import beside, share
from tests.engines.recorded_sglang import PLACES, HiCacheStorageConfig, HostPool

torch = pytest.importorskip("torch", reason="SGLang brings torch, and there is none: make torch")
KEYS = [f"{number:064x}" for number in range(4)]
PAGE, TOKENS = 4, 16
INDICES = torch.arange(TOKENS)
"""Four pages."""


@pytest.fixture(name="adapter")
def adapter_fixture(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    yield from beside(PLACES, "sglang", monkeypatch)


@pytest.fixture(name="server")
def server_fixture(adapter: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """SGLang's servers on one cluster, each with host memory of its own."""
    made = []

    def make(dtype: Any = torch.bfloat16, layout: str = "page_first", page_size: int = PAGE, **changes: Any) -> Any:
        extra = {"backend_name": "pinfold", "interface_v1": 1, "endpoint": "tcp://127.0.0.1:1", **changes.pop("extra", {})}
        storage = adapter.PinfoldStorage(HiCacheStorageConfig(extra, **changes), {})
        pages = torch.rand(2, TOKENS, 2, 64).to(dtype)
        if dtype.itemsize == 1:
            pages = pages.view(torch.uint8)
        storage.register_mem_pool_host(HostPool(pages, layout, page_size, dtype))
        made.append(storage)
        return storage

    with LocalCache("1MiB") as cache:
        share(cache, monkeypatch)
        yield make
        for each in made:
            each.close()


def test_what_one_server_has_stored_another_finds_and_loads(server: Callable[..., Any]) -> None:
    first, second = server(), server()
    assert first.batch_set_v1(KEYS[:3], INDICES[: 3 * PAGE]) == [True] * 3
    assert (second.batch_exists(KEYS), second.exists(KEYS[3])) == (3, False)
    assert second.batch_get_v1(KEYS, INDICES.flip(0).view(4, PAGE).flip(1).flatten()) == [True, True, True, False]
    mine, theirs = [each.mem_pool_host.kv_buffer.view(2, 4, PAGE, 2, 64) for each in (second, first)]
    assert torch.equal(mine.flip(1)[:, :3], theirs[:, :3])


def test_a_prefix_ends_at_the_first_page_that_is_not_there(server: Callable[..., Any]) -> None:
    one = server()
    one.batch_set_v1([KEYS[0], KEYS[2]], INDICES[: 2 * PAGE])
    assert one.batch_exists(KEYS) == 1


@pytest.mark.parametrize(
    "change",
    [{"dtype": torch.float16}, {"layout": "page_head"}, {"page_size": 2}, {"model_name": "n"}, {"extra": {"tenant": "t"}},
     *[{f"{kind}_{what}": 2} for kind in ("tp", "pp", "attn_cp", "dcp") for what in ("rank", "size")]],
    ids=str,
)  # fmt: skip
def test_servers_whose_bytes_mean_other_things_share_nothing(server: Callable[..., Any], change: dict[str, Any]) -> None:
    server().batch_set_v1(KEYS, INDICES)
    assert server(**change).batch_exists(KEYS) == 0
    assert server().batch_exists(KEYS) == 4


def test_the_two_kinds_of_fp8_are_kept_apart(server: Callable[..., Any]) -> None:
    server(dtype=torch.float8_e4m3fn).batch_set_v1(KEYS, INDICES)
    assert server(dtype=torch.float8_e5m2).batch_exists(KEYS) == 0
    assert server(dtype=torch.float8_e4m3fn).batch_exists(KEYS) == 4


def test_with_mla_all_ranks_have_the_same(server: Callable[..., Any]) -> None:
    server(is_mla_model=True).batch_set_v1(KEYS, INDICES)
    assert server(is_mla_model=True, tp_rank=1, tp_size=2).batch_exists(KEYS) == 4


def test_without_the_new_interface_pages_go_through_copies(server: Callable[..., Any]) -> None:
    first, second = [server(extra={"interface_v1": 0}) for _ in range(2)]
    pages = [torch.rand(64).to(torch.bfloat16) for _ in KEYS]
    assert first.batch_set(KEYS[1:], pages[1:])
    assert first.set(KEYS[0], pages[0])
    assert second.batch_exists(KEYS) == 4
    read = second.batch_get([*KEYS, "0"], [torch.zeros_like(pages[0]) for _ in range(5)])
    assert read[4] is None
    assert all(map(torch.equal, read[:4], pages))
    assert torch.equal(second.get(KEYS[2], torch.zeros_like(pages[0])), pages[2])


def test_a_model_with_other_pools_is_refused_at_the_start(server: Callable[..., Any]) -> None:
    storage = server()
    storage.register_mem_host_pool_v2(None, "kv")
    with pytest.raises(ValueError, match="this model has mamba, too"):
        storage.register_mem_host_pool_v2(None, "mamba")


def test_a_cluster_that_is_away_has_nothing_and_takes_nothing(adapter: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    storage = adapter.PinfoldStorage(HiCacheStorageConfig({"endpoint": "tcp://127.0.0.1:1", "timeout": "500ms"}), {})
    storage.register_mem_pool_host(HostPool(torch.zeros(2, TOKENS, 2, 64), "page_first", PAGE, torch.float32))
    assert storage.batch_exists(KEYS) == 0
    page = torch.zeros(8)
    assert (storage.set(KEYS[0], page), storage.get(KEYS[0], page)) == (False, None)
    storage.close()
    assert "'DeadlineReached'" in caplog.text
