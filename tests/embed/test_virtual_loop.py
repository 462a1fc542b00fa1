"""asyncio code on a `VirtualCluster` works as usual, or fails quickly with a clear message."""

import asyncio
import contextvars
import gc
import math
import queue
import signal
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from pinfold import MisuseError
from pinfold.embed import DirectoryEndpoint, serve
from pinfold.testing import VirtualCluster, VirtualTimeError


def run(main, **options):
    """Return the coroutine's result, and the virtual time at its end."""
    with VirtualCluster(**options) as cluster:
        return cluster.run(main), cluster.now_ms


async def crash(after_s=0):
    await asyncio.sleep(after_s)
    raise KeyError("crashed")


async def wait_forever():
    await asyncio.Queue().get()


@pytest.mark.parametrize(
    ("sleeps_s", "expected_ms"),
    [([60], 60_000), ([0.1] * 120, 12_000), ([1e-6], 1), ([0, -1, -math.inf], 0)],
)
def test_sleeps_take_exactly_their_virtual_time(sleeps_s, expected_ms):
    async def main():
        for each in sleeps_s:
            await asyncio.sleep(each)
        return asyncio.get_running_loop().time()

    assert run(main()) == (expected_ms / 1_000, expected_ms)


def test_timeouts_expire_on_virtual_time():
    async def main():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(wait_forever(), 20)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(30):
                await asyncio.sleep(math.inf)
        return await asyncio.wait_for(asyncio.sleep(1, "in time"), 1_000)

    assert run(main()) == ("in time", 51_000)


def test_timer_that_another_of_its_millisecond_cancels_does_not_fire():
    async def main():
        loop = asyncio.get_running_loop()
        fired = []
        loop.call_later(0.9995, lambda: timers[3].cancel())  # noqa: PLW0108  # they come later
        timers = [loop.call_later(1, fired.append, number) for number in range(9)]
        await asyncio.sleep(1)
        return sorted(fired)

    assert run(main()) == ([0, 1, 2, 4, 5, 6, 7, 8], 1_000)


def test_task_group_cancels_its_tasks_in_a_repeatable_order():
    async def main():
        cancelled = []

        async def work(number):
            try:
                await wait_forever()
            finally:
                cancelled.append(number)

        with pytest.raises(ExceptionGroup):  # noqa: PT012
            async with asyncio.TaskGroup() as tasks:
                for number in range(30):
                    tasks.create_task(work(number))
                tasks.create_task(crash(5))
        return tuple(cancelled)

    ((cancelled, now_ms),) = {run(main()) for _ in range(5)}
    assert (sorted(cancelled), now_ms) == (list(range(30)), 5_000)


def test_as_completed_starts_coroutines_in_order():
    async def main():
        coroutines = [asyncio.sleep(0, number) for number in range(30)]
        return [await each for each in asyncio.as_completed(coroutines)]

    assert run(main()) == (list(range(30)), 0)


def test_polling_without_a_delay_lets_time_pass():
    async def main():
        task = asyncio.create_task(asyncio.sleep(0.02))
        polls = 0
        while not task.done():
            polls += 1
            await asyncio.sleep(0)
        return polls

    polls, now_ms = run(main())
    assert now_ms == 20
    assert 1_990 < polls < 2_010


def test_executor_jobs_run_in_the_loops_thread():
    variable = contextvars.ContextVar("variable")

    async def main():
        loop = asyncio.get_running_loop()
        variable.set("kept")
        assert await asyncio.to_thread(variable.get) == "kept"
        with pytest.raises(ValueError, match="invalid literal"):
            await asyncio.to_thread(int, "x")
        loop.run_in_executor(None, pytest.fail, "a cancelled job ran").cancel()
        with ThreadPoolExecutor() as pool:
            return await loop.run_in_executor(pool, threading.get_ident)

    thread, _ = run(main())
    assert thread == threading.get_ident()


def test_tasks_continue_across_runs_and_are_cancelled_at_the_end():
    events = []

    async def tick():
        try:
            while True:
                await asyncio.sleep(1)
                events.append("tick")
        finally:
            await asyncio.sleep(1)
            events.append("cleaned up")

    async def start():
        return asyncio.create_task(tick())

    with VirtualCluster() as cluster:
        task = cluster.run(start())
        cluster.run(asyncio.sleep(2.5))
    assert events == ["tick", "tick", "cleaned up"]
    assert task.cancelled()


def test_exception_of_a_task_fails_the_run_unless_it_is_taken():
    async def main(is_taken):
        task = asyncio.create_task(crash(), name="worker")
        await asyncio.sleep(1)
        return is_taken and type(task.exception())

    assert run(main(True)) == (KeyError, 1_000)
    with VirtualCluster() as cluster, pytest.raises(KeyError, match=r"task worker \(crash\)"):
        cluster.run(main(False))


def test_exception_of_a_callback_fails_the_run_at_once():
    async def main():
        asyncio.get_running_loop().call_later(1, int, "x")
        await asyncio.sleep(5)

    with pytest.raises(ValueError, match="until 1000 ms"):
        run(main())


def test_exception_during_the_cleanup_is_raised_unless_it_hides_another():
    async def crash_when_cancelled():
        try:
            await wait_forever()
        finally:
            await crash()

    async def main(divisor):
        task = asyncio.create_task(crash_when_cancelled())
        await asyncio.sleep(1)
        return task, 1 / divisor

    with pytest.raises(KeyError):
        run(main(1))
    with pytest.raises(ZeroDivisionError):
        run(main(0))


def test_deadlock_names_the_waiting_line_and_the_crashed_task():
    async def main():
        await asyncio.wait_for(asyncio.sleep(1), 10_000)  # its cancelled timer must not count
        asyncio.create_task(crash(), name="producer")  # noqa: RUF006
        await wait_forever()

    with pytest.raises(VirtualTimeError, match="deadlocked") as raised:
        run(main())
    line = wait_forever.__code__.co_firstlineno + 1
    assert f"waits at {__file__}:{line}" in str(raised.value)
    assert float(str(raised.value).split()[1]) < 20
    assert isinstance(raised.value.__cause__, KeyError)


def test_deadlock_is_found_without_a_running_endpoint():
    with VirtualCluster() as cluster:
        cluster.kill("directory")
        with pytest.raises(VirtualTimeError, match="deadlocked"):
            cluster.run(wait_forever())


@pytest.mark.parametrize("pause_s", [0, 0.001, 1e9])
def test_application_that_never_ends_is_stopped(pause_s):
    async def main():
        while True:  # noqa: ASYNC110
            await asyncio.sleep(pause_s)

    with pytest.raises(VirtualTimeError, match=r"not ended after 500 steps.*\n.*main"):
        run(main(), steps_max=500)


def test_task_that_ignores_its_cancellation_is_reported_once(caplog):
    async def stubborn():
        while True:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.001)

    async def main():
        return asyncio.create_task(stubborn())

    with pytest.raises(VirtualTimeError, match=r"(?s)when it is cancelled.*stubborn"):
        run(main())
    gc.collect()
    assert "Task was destroyed" not in caplog.text


def block():
    while True:
        with suppress(Exception):
            threading.Event().wait()


@pytest.mark.parametrize("is_in_executor", [False, True])
def test_blocking_call_is_interrupted(is_in_executor):
    async def main():
        await asyncio.to_thread(block) if is_in_executor else block()

    with pytest.raises(VirtualTimeError, match=r"(?s)blocked the event loop.*in block\n"):
        run(main(), block_s=0.2)


def test_run_leaves_no_watchdog():
    handler = signal.getsignal(signal.SIGURG)
    run(asyncio.sleep(0))
    assert signal.getsignal(signal.SIGURG) is handler
    names = [thread.name for thread in threading.enumerate()]  # noqa: TID251  # it counts none
    assert "pinfold-watchdog" not in names


def test_new_thread_fails_the_run_even_if_the_error_is_swallowed():
    async def main():
        with suppress(Exception):
            threading.Thread(target=int, name="loader").start()

    start = threading.Thread.start
    with pytest.raises(VirtualTimeError, match=r"starts the thread 'loader'.*to_thread"):
        run(main())
    assert threading.Thread.start is start


def test_earlier_thread_cannot_use_the_loop():
    async def main():
        pool.submit(asyncio.get_running_loop().call_soon_threadsafe, int).exception()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        with pytest.raises(VirtualTimeError, match="uses the event loop"):
            run(main())


def test_cluster_runs_in_another_thread():
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(run, asyncio.sleep(1, "done")).result() == ("done", 1_000)


def test_sockets_and_subprocesses_are_refused():
    with pytest.raises(VirtualTimeError, match=r"create_server.*ChaosCluster"):
        run(asyncio.start_server(print, "127.0.0.1"))
    with pytest.raises(VirtualTimeError, match="subprocess_exec"):
        run(asyncio.create_subprocess_exec("true"))


def test_application_cannot_serve_endpoints_or_stop_the_loop():
    async def serve_directory():
        await asyncio.create_task(serve(DirectoryEndpoint(), print))

    async def stop_loop():
        asyncio.get_running_loop().stop()
        await asyncio.sleep(1)

    with pytest.raises(VirtualTimeError, match="add_node"):
        run(serve_directory())
    with pytest.raises(VirtualTimeError, match="stopped the event loop"):
        run(stop_loop())


def test_misuse_of_run_is_explained():
    async def nest():
        cluster.run(asyncio.sleep(0))

    with VirtualCluster() as cluster:
        with pytest.raises(TypeError, match=r"run\(main\(\)\)"):
            cluster.run(nest)
        with pytest.raises(MisuseError, match="synchronous function"):
            cluster.run(nest())
    cluster.close()
    with pytest.raises(MisuseError, match="closed"):
        cluster.run(nest())


def test_coroutine_cannot_close_its_cluster():
    async def close():
        cluster.close()

    with VirtualCluster() as cluster, pytest.raises(MisuseError, match="`close` runs its own"):
        cluster.run(close())


def test_unnamed_task_has_the_same_name_in_each_run():
    async def main():
        return asyncio.create_task(asyncio.sleep(0)).get_name()

    ((name, _),) = {run(main()) for _ in range(2)}
    assert name.startswith("Task-")


def test_timer_runs_in_the_context_that_set_it():
    variable = contextvars.ContextVar("variable")

    async def main():
        loop = asyncio.get_running_loop()
        seen = loop.create_future()
        variable.set("kept")
        loop.call_later(1, lambda: seen.set_result(variable.get()))
        return await seen

    assert run(main()) == ("kept", 1_000)


def test_finished_task_is_not_kept():
    async def main():
        task = weakref.ref(asyncio.create_task(asyncio.sleep(1)))
        await asyncio.sleep(2)
        return task()

    assert run(main()) == (None, 2_000)


def test_unfinished_generator_is_closed_at_the_end():
    events = []

    async def produce():
        try:
            yield
        finally:
            events.append("closed")

    async def main():
        await anext(generator)

    generator = produce()
    run(main())
    assert events == ["closed"]


def test_run_after_a_failed_one_is_not_ended_by_its_task():
    async def main():
        asyncio.get_running_loop().call_soon(int, "x")
        await asyncio.sleep(1)

    with VirtualCluster() as cluster:
        with pytest.raises(ValueError, match="invalid literal"):
            cluster.run(main())
        assert cluster.run(asyncio.sleep(2, "done")) == "done"


def test_first_failure_and_first_crash_are_reported():
    async def raise_error(error):
        raise error

    async def main():
        for error in crashes:
            asyncio.create_task(raise_error(error))  # noqa: RUF006
        for text in ("first", "second"):
            asyncio.get_running_loop().call_soon(int, text)
        await asyncio.sleep(1)

    crashes = [KeyError(1), KeyError(2)]
    with pytest.raises(ValueError, match="'first'") as raised:
        run(main())
    assert raised.value.__cause__ is crashes[0]
    notes = [note for note in raised.value.__notes__ if note.startswith("Earlier")]
    assert [note.partition(" raised ")[2] for note in notes] == ["KeyError(1)", "KeyError(2)"]


def start_thread():
    threading.Thread(target=int).start()


def start_thread_quietly():
    with suppress(VirtualTimeError):
        start_thread()


def fail_after_thread():
    start_thread_quietly()
    raise KeyError


def cancel_after_thread():
    start_thread_quietly()
    raise asyncio.CancelledError


def fail_after_thread_in_handler():
    try:
        int("x")
    except ValueError:
        start_thread_quietly()
    raise KeyError


@pytest.mark.parametrize(
    ("misbehave", "context"),
    [
        (start_thread, type(None)),
        (fail_after_thread, KeyError),
        (cancel_after_thread, type(None)),
        (fail_after_thread_in_handler, ValueError),
    ],
)
def test_refusal_shows_the_exception_that_came_with_it(misbehave, context):
    async def main():
        misbehave()

    with pytest.raises(VirtualTimeError, match="starts the thread") as raised:
        run(main())
    assert type(raised.value.__context__) is context


def test_problem_outside_a_callback_is_only_logged(caplog):
    async def main():
        asyncio.get_running_loop().call_exception_handler({"message": "unclosed session"})

    assert run(main()) == (None, 0)
    assert "unclosed session" in caplog.text


def test_interruption_of_a_task_is_not_reported_as_its_crash():
    async def work():
        block()

    async def main():
        asyncio.create_task(work())  # noqa: RUF006
        await asyncio.sleep(1)

    with pytest.raises(VirtualTimeError, match="blocked the event loop") as raised:
        run(main(), block_s=0.2)
    assert raised.value.__cause__ is None


def test_stray_signal_does_not_interrupt_the_application():
    async def main():
        signal.raise_signal(signal.SIGURG)
        return await asyncio.sleep(1, "done")

    assert run(main()) == ("done", 1_000)


def test_debugger_may_hold_the_loop():
    """The prompt of a debugger runs below a frame of the module `bdb`."""

    def wait_for_watchdog():
        signals = queue.SimpleQueue()
        interrupt = signal.getsignal(signal.SIGURG)

        def note_signal(*arguments):
            interrupt(*arguments)
            signals.put(True)

        signal.signal(signal.SIGURG, note_signal)
        return signals.get(timeout=60)

    async def main():
        return eval("prompt()", {"__name__": "bdb", "prompt": wait_for_watchdog})  # noqa: S307

    assert run(main(), block_s=0.2) == (True, 0)


def test_earlier_thread_may_start_threads():
    def start_and_join():
        thread = threading.Thread(target=int)
        thread.start()
        thread.join()
        return "joined"

    async def main():
        return pool.submit(start_and_join).result()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        assert run(main()) == ("joined", 0)


def test_loop_belongs_to_the_thread_that_runs_it():
    async def main():
        loop = asyncio.get_running_loop()
        called = loop.create_future()
        loop.call_soon_threadsafe(called.set_result, "called")
        return await called

    with VirtualCluster() as cluster, ThreadPoolExecutor(1) as pool:
        assert pool.submit(cluster.run, main()).result() == "called"
