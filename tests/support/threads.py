"""Lists this process's threads, for tests that look for a leaked one."""

import sys
import threading


def list_running_threads() -> set[threading.Thread]:
    """Return the threads of `threading.enumerate` that have not exited.

    A finalizer can run in a thread that `threading` did not start. If it asks for the current
    thread, Python 3.11 lists a placeholder, which stays after that thread's exit.
    """
    threads = threading.enumerate()
    running_ids = sys._current_frames().keys()
    # A thread has no ID while it starts.
    return {thread for thread in threads if thread.ident is None or thread.ident in running_ids}
