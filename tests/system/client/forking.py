"""Source code shared by the test programs that fork."""

from collections.abc import Callable

# Runs a program, and returns the lines of its output.
Run = Callable[[str], list[str]]

# Defines `in_child`, which runs a function in a forked child and waits for the child to exit.
FORK_HELPER = """
def in_child(call):
    sys.stdout.flush()
    if child := os.fork():
        return os.waitpid(child, 0)[1]
    try:
        call()
    except BaseException as error:
        print(type(error).__name__)
    gc.collect()
    sys.stdout.flush()
    os._exit(0)
"""

# Makes `os.fork` look to dkv like a fork from C. A real one could inherit a GIL that another thread
# is waiting for, and then deadlock whatever dkv does.
WITHOUT_HANDLERS = """
import os, sys
register_at_fork = os.register_at_fork
def register_unless_dkv(**handlers):
    if not sys._getframe(1).f_globals["__name__"].startswith("dkv."):
        register_at_fork(**handlers)
os.register_at_fork = register_unless_dkv
"""
