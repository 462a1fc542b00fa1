"""`VirtualCluster` varies what a real program could see, and helps to find a failure's cause."""

import asyncio
import gc
import itertools
import queue
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from time import monotonic as imported_monotonic  # noqa: TID251  # on virtual time
from types import ModuleType

import pytest

from pinfold import CallFailed, MisuseError
from pinfold.embed import EndpointStopped
from pinfold.testing import VirtualCluster, VirtualTimeError, check_repeatable
from pinfold.testing.virtual import repeats
from tests.support.embed_hosts import HookedStore, make_key, read_guide_programs

KEY = make_key("prompt")


def collect(main, seeds=30):
    """Return the results of a coroutine function under several seeds."""
    results = set()
    for seed in range(seeds):
        with VirtualCluster(seed) as cluster:
            results.add(cluster.run(main()))
    return results


def start_cache(cluster):
    cluster.add_node("w1", bytearray(1 << 16))
    cache = cluster.add_client()
    cluster.run(cache.wait_for_nodes("w1"))
    return cache


def run_guide_test(source):
    names = {}
    exec(source, names)  # noqa: S102  # trusted code from the docs
    names["test_cancellation_leaves_other_requests_intact"]()


def test_engine_of_the_guide_passes_only_with_its_shield():
    source = read_guide_programs()["async_engine.py"]
    run_guide_test(source)
    with pytest.raises(AssertionError):
        run_guide_test(source.replace("asyncio.shield(task)", "task"))


@pytest.mark.parametrize("timeout_s", [0.002, 0.25])
def test_job_may_act_before_or_after_its_cancellation(timeout_s):
    async def main():
        events = []
        try:
            await asyncio.wait_for(asyncio.to_thread(events.append, "job"), timeout_s)
        except TimeoutError:
            events.append("timeout")
        await asyncio.sleep(1)
        return tuple(events)

    assert collect(main, 60) == {("job",), ("job", "timeout"), ("timeout", "job")}


def test_job_may_start_before_another_task_cancels_it_at_once():
    async def main():
        ran = []
        task = asyncio.create_task(asyncio.to_thread(ran.append, "raced"))
        await asyncio.sleep(0)
        task.cancel()
        asyncio.get_running_loop().run_in_executor(None, ran.append, "withdrawn").cancel()
        await asyncio.sleep(1)
        return tuple(ran)

    assert collect(main, 10) == {(), ("raced",)}


def test_job_outlasts_a_distant_timer_only_after_a_long_sleep():
    async def main(sleep_s):
        await asyncio.to_thread(time.sleep, sleep_s)  # noqa: TID251
        with suppress(TimeoutError):
            return await asyncio.wait_for(asyncio.to_thread(str, "done"), 0.5)

    assert collect(lambda: main(0)) == {"done"}
    assert collect(lambda: main(0.6)) == {"done", None}


@pytest.mark.parametrize(("workers", "count"), [(1, 1), (2, 4), (3, 6)])
def test_jobs_overtake_each_other_only_on_free_workers(workers, count):
    async def main():
        order = []
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(workers))
        await asyncio.gather(*(asyncio.to_thread(order.append, number) for number in range(3)))
        return tuple(order)

    orders = collect(main, 60)
    assert (0, 1, 2) in orders
    assert len(orders) == count


@pytest.mark.parametrize(("cancel_futures", "expected"), [(False, (0, 2)), (True, (0,))])
def test_shutdown_waits_for_the_jobs_that_are_not_cancelled(cancel_futures, expected):
    async def main():
        ran = []
        loop = asyncio.get_running_loop()
        pool = ThreadPoolExecutor(1)
        jobs = [loop.run_in_executor(pool, ran.append, number) for number in range(3)]
        await asyncio.sleep(0)
        jobs[0].cancel()
        jobs[1].cancel()
        pool.shutdown(cancel_futures=cancel_futures)
        at_shutdown = tuple(ran)
        await asyncio.sleep(1)
        return at_shutdown, tuple(ran)

    assert collect(main, 5) == {(expected, expected)}


def test_job_may_wait_for_an_earlier_one():
    async def main():
        items = queue.Queue()
        has_item = threading.Event()
        return tuple(
            await asyncio.gather(
                asyncio.to_thread(items.put, "item"),
                asyncio.to_thread(lambda: (items.get(), has_item.set())),
                asyncio.to_thread(has_item.wait),
                asyncio.to_thread(threading.Event().wait, 0),
            )
        )

    assert collect(main) == {(None, ("item", None), True, False)}


def test_close_waits_for_a_cancelled_job():
    async def main():
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(ran.append, "job"), 0.001)

    ran = []
    collect(main, 10)
    assert len(ran) == 10


def test_only_timers_of_equal_times_change_their_order():
    async def main():
        loop = asyncio.get_running_loop()
        order = []
        for name, delay_s in (("d", 0.0009), ("b", 0.0005), ("c", 0.0005), ("a", 0.0001)):
            loop.call_later(delay_s, order.append, name)
        for name in "123":
            loop.call_soon(order.append, name)
        await asyncio.sleep(1)
        return "".join(order)

    assert collect(main) == {"123abcd", "123acbd"}


def race_with_a_timer(seed):
    """Return the order in which two responses and a timer of one millisecond wake their tasks."""

    async def ask(name):
        await cluster.endpoint(name).stat("w1")
        order.append((cluster.now_ms, name))
        # asyncio runs a timer that is already due in the next iteration.
        fired = []
        asyncio.get_running_loop().call_later(0, fired.append, True)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert fired

    async def sleep():
        await asyncio.sleep(0.002)
        order.append((cluster.now_ms, "timer"))

    async def main():
        await asyncio.gather(ask("client"), ask("other"), sleep())

    order = []
    with VirtualCluster(seed) as cluster:
        start_cache(cluster)
        cluster.run(cluster.add_client("other").stat("w1"))
        cluster.run(main())
    times_ms, names = zip(*order, strict=True)
    assert len(set(times_ms)) == 1
    return names


def test_timers_and_messages_of_one_time_wake_tasks_in_any_order():
    orders = set(map(race_with_a_timer, range(30)))
    assert {names[0] for names in orders} == {"client", "other", "timer"}
    assert {names[-1] for names in orders} == {"client", "other", "timer"}


def test_commit_delays_its_response_by_a_drawn_time():
    async def time_pins(cache):
        await cache.put_cache(KEY, [b"kv"])
        await asyncio.sleep(1)
        durations_ms = set()
        for _ in range(40):
            started_ms = cluster.now_ms
            await cache.pin_cache(KEY)
            durations_ms.add(cluster.now_ms - started_ms)
        return durations_ms

    with VirtualCluster() as cluster:
        assert cluster.run(time_pins(start_cache(cluster))) >= {2, 3, 4, 7, 12}


def test_crash_during_a_commit_loses_its_response():
    store = HookedStore()
    with VirtualCluster(store=store) as cluster:
        cache = start_cache(cluster)
        cluster.run(cache.put_cache(KEY, [b"kv"]))
        cluster.run(asyncio.sleep(1))
        before = dict(store)
        store.before_write = lambda: time.sleep(1)  # noqa: TID251
        started_ms = cluster.now_ms
        with pytest.raises(CallFailed):
            cluster.run(cache.pin_cache(KEY, timeout_ms=900))
        assert cluster.now_ms - started_ms < 1_000
        cluster.kill("directory")
        lines = len(cluster.trace)
        cluster.run(asyncio.sleep(1))
        assert store != before
        assert not any("directory ->" in line for line in cluster.trace[lines:])


@pytest.mark.parametrize(
    ("name", "unit"),
    [
        (f"{name}{suffix}", unit)
        for name in ("time", "monotonic", "perf_counter")
        for suffix, unit in (("", 1), ("_ns", 10**9))
    ],
)
def test_clock_of_the_time_module_is_virtual_only_during_the_run(name, unit):
    async def main():
        read = getattr(time, name)
        started = read()
        await asyncio.sleep(60)
        return read, (read() - started) / unit, pool.submit(read).result()

    real = getattr(time, name)
    before = real()
    with ThreadPoolExecutor(1) as pool, VirtualCluster() as cluster:
        pool.submit(int).result()
        kept, elapsed_s, in_thread = cluster.run(main())
    assert elapsed_s == 60
    assert before <= in_thread <= kept() <= real()
    assert getattr(time, name) is real


def test_imported_clock_sleeps_and_spinning_follow_virtual_time():
    async def main():
        time.sleep(2)  # noqa: ASYNC251, TID251
        await asyncio.sleep(1)
        while imported_monotonic() < 3.05:
            pass
        return asyncio.get_running_loop().time()

    assert collect(main, 1) == {3.05}


def test_clock_in_a_class_attribute_does_not_become_a_method():
    """A module that is first imported during a run defines its classes then."""

    async def main():
        class Timer:
            read = time.monotonic  # noqa: TID251
            sleep = time.sleep  # noqa: TID251

        Timer().sleep(2)
        return Timer().read(), Timer.read.__name__

    assert collect(main, 1) == {(2, "monotonic")}


def test_installed_package_keeps_the_clock_that_it_has_imported(monkeypatch):
    """pytest and Hypothesis time the test itself."""
    package = ModuleType("installed")
    vars(package).update(__file__="lib/site-packages/installed.py", read=imported_monotonic)
    monkeypatch.setitem(sys.modules, "installed", package)

    async def main():
        return package.read is imported_monotonic

    assert collect(main, 1) == {False}


def test_sleep_of_a_job_delays_only_that_job():
    async def main():
        loop = asyncio.get_running_loop()
        job = loop.run_in_executor(None, time.sleep, 2)  # noqa: TID251
        await asyncio.sleep(1)
        woken_s = loop.time()
        await job
        return woken_s, round(loop.time())

    assert collect(main, 5) == {(1, 2)}


def test_timer_that_a_blocking_sleep_has_passed_fires_in_the_next_iteration():
    async def main():
        loop = asyncio.get_running_loop()
        fired = []
        loop.call_later(1, fired.append, "late")
        loop.call_later(0.001, bool)
        await asyncio.sleep(0.001)
        time.sleep(2)  # noqa: ASYNC251, TID251
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return tuple(fired)

    assert collect(main) == {("late",)}


def test_shutdown_without_a_wait_hurries_no_job():
    async def main():
        ran = []
        executor = ThreadPoolExecutor(1)
        job = asyncio.get_running_loop().run_in_executor(executor, ran.append, "job")
        executor.shutdown(wait=False)
        at_shutdown = tuple(ran)
        await job
        return at_shutdown, tuple(ran)

    assert collect(main, 1) == {((), ("job",))}


def test_long_sleep_is_still_a_blocking_call():
    async def main():
        time.sleep(600)  # noqa: ASYNC251, TID251

    with pytest.raises(VirtualTimeError, match="blocked"), VirtualCluster(block_s=0.2) as cluster:
        cluster.run(main())


def test_trace_names_each_message():
    with VirtualCluster() as cluster:
        cache = start_cache(cluster)
        with pytest.raises(CallFailed):
            cluster.run(cache.pin_cache(KEY))
        cluster.run(cache.put_cache(KEY, [b"kv"]))
    trace = "\n".join(cluster.trace)
    assert "client -> directory: Command(Pin), " in trace
    assert "directory -> client: Answered(Refused(UnknownGroup)), " in trace
    assert "w1 -> directory: Report(Sealed), " in trace


async def take_pin(cache, _):
    pinned = await cache.pin_cache(KEY, request="r7")
    return lambda: cache.unpin_cache(pinned.hold)


async def take_ref(cache, _):
    referred = await cache.ref(KEY)
    return lambda: cache.unref(referred.hold)


async def take_writer(cache, _):
    return (await cache.begin(make_key("new"), 4096, timeout_ms=2_000)).abort


async def take_reservation(cache, node):
    return (await cache.reserve(node, make_key("new"), 4096)).abort


async def take_view(cache, node):
    pinned = await cache.pin_cache(KEY)
    view = node.view(pinned)
    await cache.unpin_cache(pinned.hold)
    return lambda: asyncio.to_thread(view.release)


@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize(
    ("take", "leak"),
    [
        (take_pin, "client has the pin .* on 'prompt' for the request 'r7'"),
        (take_ref, "client has the ref"),
        (take_writer, "client has neither sealed nor aborted"),
        (take_reservation, "client has neither sealed nor aborted"),
        (take_view, "w1 has open views"),
    ],
)
def test_audit_finds_what_is_never_released(take, leak, is_released):
    async def release_later(release):
        await asyncio.sleep(0.5)
        await release()

    async def main():
        await cache.put_cache(KEY, [b"kv"])
        release = await take(cache, cluster.endpoint("w1"))
        return is_released and asyncio.create_task(release_later(release))

    with VirtualCluster() as cluster:
        cache = start_cache(cluster)
        cluster.run(main())
        cluster.partition("client")
        if is_released:
            cluster.audit()
        else:
            with pytest.raises(AssertionError, match=leak):
                cluster.audit()


def test_audit_ignores_a_killed_client_and_refuses_to_run_in_a_task():
    async def audit():
        cluster.audit()

    with VirtualCluster() as cluster:
        cluster.run(start_cache(cluster).put_cache(KEY, [b"kv"], keep_pin=True))
        cluster.kill("client")
        cluster.audit()
        with pytest.raises(MisuseError, match="`audit` runs its own"):
            cluster.run(audit())


def put_and_sleep(blocks, sleeps_s):
    async def doze():
        await asyncio.sleep(next(sleeps_s))

    with VirtualCluster(3) as cluster:
        cluster.run(start_cache(cluster).put_cache(KEY, [next(blocks)]))
        cluster.run(doze())


@pytest.mark.parametrize(
    ("blocks", "sleeps_s", "difference"),
    [
        ([b"a", b"b"], [0], r"first:  \d+ ms  client -> \w+: .*CRC.*\n  second: "),
        ([b"a"], [0.001, 0.002], r"first:  \d+ ms  runs task \d+ \(.*doze\), which waits at "),
        ([b"a"], [0, None], r"second: the test raises TypeError|second: \d+ ms  runs task"),
    ],
)
def test_second_run_shows_the_first_difference(blocks, sleeps_s, difference):
    check_repeatable(put_and_sleep, itertools.repeat(b"a"), sleeps_s=itertools.repeat(0))
    with pytest.raises(VirtualTimeError, match=difference):
        check_repeatable(put_and_sleep, itertools.cycle(blocks), itertools.cycle(sleeps_s))


def test_repeated_failure_is_raised_and_a_test_needs_a_cluster():
    with pytest.raises(ValueError, match="invalid literal"):
        check_repeatable(int, "x")
    with pytest.raises(MisuseError, match="no `VirtualCluster`"):
        check_repeatable(int)


def test_difference_follows_only_the_latest_common_lines_and_ends_the_recording():
    with pytest.raises(VirtualTimeError) as raised:
        check_repeatable(put_and_sleep, itertools.repeat(b"a"), itertools.cycle([0.001, 0.002]))
    assert str(raised.value).count("  both: ") == repeats.CONTEXT_LINES
    assert repeats.SCHEDULE.get() is None


def test_audit_ends_as_soon_as_nothing_is_held():
    with VirtualCluster() as cluster:
        cluster.audit()
        assert cluster.now_ms < 50


def test_occasional_reads_of_the_clock_take_no_time():
    async def main():
        for _ in range(150):
            imported_monotonic()
            await asyncio.sleep(0.001)
        return imported_monotonic()

    assert collect(main, 1) == {0.15}


def test_sleep_that_is_kept_beyond_the_run_leaves_virtual_time_alone():
    async def main():
        return time.sleep  # noqa: TID251

    with VirtualCluster() as cluster:
        cluster.run(main())(0.001)
        assert cluster.now_ms == 0


class LazyModule(ModuleType):
    pass


@pytest.mark.parametrize(
    ("name", "kind"),
    [("json.extra", ModuleType), ("pinfold.extra", ModuleType), ("lazy", LazyModule)],
)
def test_lazy_modules_and_those_of_python_and_pinfold_keep_the_real_clock(monkeypatch, name, kind):
    module = kind(name)
    module.read = real = imported_monotonic
    monkeypatch.setitem(sys.modules, name, module)

    async def main():
        return module.read is real

    assert collect(main, 1) == {True}


@pytest.fixture
def call_in_thread():
    """Call a function in an earlier thread, and wait for it without hurrying any job."""
    functions = queue.SimpleQueue()
    outcomes = queue.SimpleQueue()

    def serve():
        for function in iter(functions.get, None):
            try:
                function()
            finally:
                outcomes.put(sys.exception())

    def call(function):
        functions.put(function)
        assert outcomes.get() is None

    thread = threading.Thread(target=serve)
    thread.start()
    yield call
    functions.put(None)
    thread.join()


def test_run_in_another_thread_leaves_the_clock_of_this_run_alone(call_in_thread):
    async def main():
        read = time.monotonic  # noqa: TID251
        call_in_thread(lambda: collect(lambda: asyncio.sleep(5), 1))
        return time.monotonic is read, read()  # noqa: TID251

    with VirtualCluster(block_s=60) as cluster:
        assert cluster.run(main()) == (True, 0)


@pytest.mark.parametrize("wait", ["shutdown", "event"])
def test_wait_of_another_thread_runs_no_job_there(call_in_thread, wait):
    async def main():
        pool = ThreadPoolExecutor(1)
        job = asyncio.get_running_loop().run_in_executor(pool, threading.get_ident)
        call_in_thread(pool.shutdown if wait == "shutdown" else lambda: threading.Event().wait(0))
        return await job

    with VirtualCluster(block_s=60) as cluster:
        assert cluster.run(main()) == threading.get_ident()


def test_shutdown_affects_only_its_own_executor():
    async def main():
        ran = []
        loop = asyncio.get_running_loop()
        idle, awaited, other = (ThreadPoolExecutor(1) for _ in range(3))
        loop.run_in_executor(other, ran.append, "other")
        loop.run_in_executor(awaited, ran.append, "awaited")
        idle.shutdown(cancel_futures=True)
        awaited.shutdown()
        with pytest.raises(RuntimeError, match="after shutdown"):
            idle.submit(int)
        return tuple(ran)

    assert collect(main, 1) == {("awaited",)}


def test_shutdown_serves_a_job_that_waits_for_a_later_one():
    async def main():
        loop = asyncio.get_running_loop()
        event = threading.Event()
        with ThreadPoolExecutor(2) as pool:
            jobs = [loop.run_in_executor(pool, each) for each in (event.wait, event.set)]
        return tuple(await asyncio.gather(*jobs))

    assert collect(main, 1) == {(True, None)}


def test_job_that_exits_during_a_shutdown_does_not_fail_the_run_later():
    async def main():
        with suppress(SystemExit), ThreadPoolExecutor(1) as pool:
            asyncio.get_running_loop().run_in_executor(pool, sys.exit)
        return await asyncio.sleep(1, "done")

    assert collect(main, 1) == {"done"}


def test_wait_that_has_timed_out_takes_no_later_notification():
    def notify():
        with condition:
            condition.notify()

    async def main():
        outcomes = []
        for function in (int, notify):
            asyncio.get_running_loop().run_in_executor(None, function)
            with condition:
                outcomes.append(condition.wait(0))
        return tuple(outcomes)

    condition = threading.Condition()
    assert collect(main, 1) == {(False, True)}


def test_finished_and_cancelled_jobs_are_not_kept():
    async def main():
        loop = asyncio.get_running_loop()
        finished, cancelled = set(), set()
        loop.run_in_executor(None, len, finished)
        loop.run_in_executor(None, len, cancelled).cancel()
        await asyncio.sleep(1)
        return weakref.ref(finished), weakref.ref(cancelled)

    with VirtualCluster() as cluster:
        arguments = cluster.run(main())
        gc.collect()
        assert [argument() for argument in arguments] == [None, None]


def test_slow_commit_that_fails_is_reported_without_a_delay():
    def fail_slowly():
        time.sleep(1)  # noqa: TID251
        raise OSError("the disk has failed")

    store = HookedStore()
    with VirtualCluster(store=store) as cluster:
        cache = start_cache(cluster)
        store.before_write = fail_slowly
        with pytest.raises(EndpointStopped):
            cluster.run(cache.put_cache(KEY, [b"kv"], timeout_ms=500))


def count_iterations_between_a_response_and_a_timer(seed):
    """Both are due in one millisecond. The first to come polls for the other."""

    async def poll_after(awaitable):
        await awaitable
        woken.append(True)
        iterations = 0
        while len(woken) < 2 and iterations < 50:
            iterations += 1
            await asyncio.sleep(0)
        return iterations

    async def main():
        return await asyncio.gather(poll_after(cache.stat("w1")), poll_after(asyncio.sleep(0.002)))

    woken = []
    with VirtualCluster(seed) as cluster:
        cache = start_cache(cluster)
        cluster.run(cache.stat("w1"))
        return cluster.run(main())


def test_polling_delays_a_timer_or_a_response_by_a_few_iterations():
    waits = [count_iterations_between_a_response_and_a_timer(seed) for seed in range(30)]
    for iterations in zip(*waits, strict=True):
        assert 4 < max(iterations) < 15


def test_message_is_delivered_once_on_a_link_without_faults():
    with VirtualCluster() as cluster:
        cache = start_cache(cluster)
        with pytest.raises(CallFailed):
            cluster.run(cache.pin_cache(KEY))
        cluster.run(asyncio.sleep(2))
    assert sum("Command(Pin)" in line for line in cluster.trace) == 1
