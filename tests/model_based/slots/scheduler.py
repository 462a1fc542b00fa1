"""Explores every interleaving of real threads, of which only one runs at a time.

Threads cannot be copied, so each run starts afresh and replays a prefix of choices. It ends at a
state that has been seen. A state includes every thread's stack, so no field is listed by hand.
"""

from _thread import allocate_lock, start_new_thread
from collections import deque
from contextlib import closing
from enum import Enum
from inspect import currentframe
from types import FunctionType, MethodType, NoneType
from weakref import WeakValueDictionary

STEPS_MAX = 300


class Stopped(BaseException):
    """Unwinds a thread at the end of a run."""


class Task:
    def __init__(self, name):
        self.name = name
        self.frame = None
        self.choice = None
        self.options = ()
        self.until = None
        self.turn = allocate_lock()
        self.turn.acquire()


class Scheduler:
    def __init__(self):
        self.tasks = []
        self._error = None
        self._is_stopped = False
        self._current = self._main = Task("main")

    def start(self, name, function, *args):
        def run():
            task.turn.acquire()
            try:
                if not self._is_stopped:
                    function(*args)
            except Stopped:
                pass
            except BaseException as error:  # noqa: BLE001  # `_resume` raises it
                self._error = error
            self.tasks.remove(task)
            self._main.turn.release()

        self.tasks.append(task := Task(name))
        start_new_thread(run, ())

    def pause(self, *options, until=None):
        """Let other threads run, and return one of the options once `until()` holds.

        Without options, continue as soon as possible: for steps whose order cannot matter.
        """
        task = self._current
        if task is self._main:
            return None
        if not self._is_stopped and (options or not until()):
            task.options = options
            task.until = until
            task.frame = currentframe()
            self._main.turn.release()
            task.turn.acquire()
            task.frame = None
        if self._is_stopped:
            raise Stopped
        return task.choice

    def _resume(self, task, choice=None):
        self._current = task
        task.choice = choice
        task.turn.release()
        self._main.turn.acquire()
        self._current = self._main
        if self._error and not self._is_stopped:
            raise self._error

    def list_choices(self):
        while True:
            ready = [task for task in self.tasks if not task.until or task.until()]
            if all(task.options for task in ready):
                return [(task.name, option) for task in ready for option in task.options]
            self._resume(next(task for task in ready if not task.options))

    def choose(self, name, option):
        self._resume(next(task for task in self.tasks if task.name == name), option)

    def list_stacks(self):
        stacks = []
        for task in sorted(self.tasks, key=lambda task: task.name):
            frame = task.frame
            while frame:
                if frame.f_globals is not globals():
                    stacks.append((task.name, frame.f_lasti, *frame.f_locals.values()))
                frame = frame.f_back
        return stacks

    def close(self):
        self._is_stopped = True
        while self.tasks:
            self._resume(self.tasks[0])


class SteppedLock:
    """A `Lock` or `Condition`. With a name, other threads may run before and after it is held."""

    def __init__(self, scheduler, name=""):
        self._scheduler = scheduler
        self._name = name
        self._is_held = self._is_notified = False

    def __enter__(self):
        options = [f"lock {self._name}"] if self._name else []
        self._scheduler.pause(*options, until=lambda: not self._is_held)
        self._is_held = True

    def __exit__(self, *exception):
        self._is_held = False
        if self._name:
            self._scheduler.pause(f"continue after {self._name}")

    def locked(self):
        return self._is_held

    def wait_for(self, predicate):
        while not predicate():
            self._is_held = self._is_notified = False
            self._scheduler.pause("wake", until=lambda: self._is_notified)

    def notify_all(self):
        self._is_notified = True


class SteppedQueue(deque):
    put = deque.append

    def __init__(self, scheduler):
        self._scheduler = scheduler

    def get(self, timeout):
        self._scheduler.pause(until=lambda: self)
        return self.popleft()


def hash_objects(root, ignored):
    """Hash everything that `root` refers to, except functions and the `ignored` objects."""
    atoms = {int, bool, float, str, bytes, NoneType, range}
    found = []
    numbers = dict.fromkeys(map(id, ignored), 0)
    pending = [root]
    for each in pending:
        kind = type(each)
        if kind in atoms:
            found.append(each)
        elif id(each) in numbers:
            found.append(numbers[id(each)])
        elif isinstance(each, tuple | list | deque | set):
            found.append(len(each))
            pending += each
        elif kind is dict or isinstance(each, dict | WeakValueDictionary):
            found.append(len(each))
            pending += each.keys()
            pending += each.values()
        elif kind is memoryview or kind is bytearray:
            found.append(bytes(each))
        elif isinstance(each, int | type | Enum):
            found.append(each)
        elif kind is not FunctionType and kind is not MethodType:
            numbers[id(each)] = len(numbers)
            found.append(kind)
            pending += getattr(each, "__dict__", {}).values()
            pending += [getattr(each, field.name) for field in getattr(kind, "__attrs_attrs__", ())]
    return hash(tuple(found))


def explore(make_world):
    """Check every state of a world. Return their number, and the outcomes that occurred."""
    seen = set()
    outcomes = set()
    pending = [[]]
    while pending:
        path = pending.pop()
        scheduler = Scheduler()
        with closing(make_world(scheduler)) as world, closing(scheduler):
            try:
                for step in range(STEPS_MAX):
                    choices = scheduler.list_choices()
                    if step == len(path):
                        world.check(is_final=not choices)
                        outcomes |= world.outcomes
                        is_new = (state := world.hash_state()) not in seen
                        seen.add(state)
                        if not (is_new and choices):
                            break
                        pending += [[*path, choice] for choice in choices[:-1]]
                        path.append(choices[-1])
                    assert path[step] in choices, "the world is not deterministic"
                    scheduler.choose(*path[step])
                else:
                    raise AssertionError("livelock")
            except Exception as error:
                error.add_note("\n".join(map(": ".join, path)))
                raise
    return len(seen), outcomes
