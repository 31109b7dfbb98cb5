"""Forks that run no Python handlers, so that the child resets its clients only at their first use.

The other tests of forks also run in this way. `tests.support.processes.programs` describes the
names that the scripts can use.
"""

import pytest

from tests.support.processes.programs import Programs
from tests.system.client.forking import FORK_HELPER, WITHOUT_HANDLERS, Run

# Calls `action` in the middle of each reset.
DURING_RESET = """
from dkv._compat.forks import register_fork_handler

class Handler:
    def after_fork(self):
        action()

handler = Handler()
register_fork_handler(handler)
"""


@pytest.fixture
def run(programs: Programs) -> Run:
    return lambda source: programs.run(FORK_HELPER + source, before_imports=WITHOUT_HANDLERS)


def test_both_clients_work_after_a_real_fork_from_c(programs: Programs) -> None:
    source = """
import ctypes
os.fork = ctypes.PyDLL(None).fork
kv, async_kv = client(), async_client()

def use(depth):
    print(kv.connection_state, async_kv.connection_state)
    print(kv.add("real"), asyncio.run(async_kv.add("real")))
    if depth:
        in_child(lambda: use(depth - 1))

use(2)
use(0)
"""
    idle = "idle idle"
    expected = [idle, "1 2", idle, "3 4", idle, "5 6", "connected connected", "7 8"]
    assert programs.run(FORK_HELPER + source) == expected


@pytest.mark.parametrize(
    "first_use",
    [
        "kv.connection_state == 'idle'",
        "async_kv.connection_state == 'idle'",
        "kv.pipeline().put('k', 'v').result()",
        "not pipeline.put('k', 'v').done() and outcome(pipeline.wait) == 'Uncertain' "
        "and not kv.count('once')",
        "kv.lease().remaining",
        "kv.close() is None",
        "asyncio.run(async_kv.close()) is None",
    ],
)
def test_any_first_use_leaves_the_parent_alone(run: Run, first_use: str) -> None:
    output = run(f"""
kv, async_kv = client(), async_client()
lease = kv.lease(600)
kv.put("k", "v")
asyncio.run(async_kv.put("k", "v"))
pipeline = kv.pipeline()
pipeline.put("once", "v")
in_child(lambda: print(bool({first_use})))
kv.delete("once")
print(kv.lease_renew(lease), asyncio.run(async_kv.get("k")).text)
kv.delete("once")
""")
    assert output == ["True", "600.0 v"]


def test_child_that_only_collects_a_client_leaves_the_parents_sockets_alone(run: Run) -> None:
    """Both processes share the loop's epoll instance, from which closing removes the sockets."""
    output = run("""
def watched_descriptors():
    with open(f"/proc/self/fdinfo/{loop._selector.fileno()}") as file:
        return file.read().count("tfd:")

loop = asyncio.new_event_loop()
clients = [async_client(), client()]
loop.run_until_complete(clients[0].put("k", "v"))
clients[1].put("k", "v")
lease_id = clients[1].lease(600).id
before = watched_descriptors()
warnings.simplefilter("error", ResourceWarning)
in_child(clients.clear)
warnings.simplefilter("ignore", ResourceWarning)
print(watched_descriptors() == before, clients[1].lease_renew(lease_id))
""")
    assert output == ["True 600.0"]


def test_threads_wait_for_one_reset(run: Run) -> None:
    output = run(
        DURING_RESET
        + """
def is_in_notice_fork(thread):
    frame = sys._current_frames().get(thread.ident)
    return frame is None or frame.f_code.co_name == "notice_fork"

def action():
    print("reset")
    for thread in threads:
        thread.start()
    while not all(map(is_in_notice_fork, threads)):
        time.sleep(0.001)
    print(all(thread.is_alive() for thread in threads))

def increment():
    with kv.lock("threads"):
        kv.add("threads")

def child():
    threads.extend(threading.Thread(target=increment) for _ in range(4))
    increment()
    for thread in threads:
        thread.join()

kv = client()
increment()
threads = []
in_child(child)
print(kv.get("threads").text)
"""
    )
    assert output == ["reset", "True", "6"]


def test_grandchild_of_a_fork_during_the_reset_does_not_wait_for_it(run: Run) -> None:
    output = run(
        DURING_RESET
        + """
def action():
    global action
    action = lambda: None
    thread = threading.Thread(target=in_child, args=[lambda: print(kv.get("k").text)])
    thread.start()
    thread.join()

kv = client()
kv.put("k", "v")
in_child(lambda: print(kv.get("k").text))
"""
    )
    assert output == ["v", "v"]


def test_signal_handlers_and_finalizers_run_after_the_reset(run: Run) -> None:
    output = run(
        DURING_RESET
        + """
class Garbage:
    def __del__(self):
        print(kv.get("k").text)

def action():
    os.kill(os.getpid(), signal.SIGUSR1)
    garbage = Garbage()
    garbage.cycle = garbage
    del garbage
    [[] for _ in range(10_000)]  # This many allocations would trigger a collection.
    print("reset")

kv = client()
kv.put("k", "v")
signal.signal(signal.SIGUSR1, lambda *_: print(kv.get("k").text))
in_child(lambda: kv.get("k"))
"""
    )
    assert output == ["reset", "v", "v"]


def test_reset_rejects_a_call_from_within_and_is_repeated_after_an_exception(run: Run) -> None:
    output = run(
        DURING_RESET
        + """
def action():
    global action
    action = lambda: print("repeated")
    print(outcome(kv.get, "k"))
    raise KeyboardInterrupt

def child():
    try:
        kv.get("k")
    except KeyboardInterrupt:
        print(kv.get("k").text, gc.isenabled(), signal.pthread_sigmask(signal.SIG_BLOCK, ()))

kv = client()
kv.put("k", "v")
in_child(child)
"""
    )
    assert output == ["Rejected", "repeated", "v True set()"]


def test_call_that_a_signal_handler_forks_in_ends_in_the_child(run: Run) -> None:
    output = run("""
def fork(*_):
    if os.fork():
        os.wait()
        os.kill(NODE, signal.SIGCONT)

parent = os.getpid()
signal.signal(signal.SIGUSR1, fork)
kv = client()
for call in lambda: kv.get("k"), lambda: kv.lease(600):
    call()
    pause_node()
    signal_when_blocked(signal.SIGUSR1)
    print(outcome(call), flush=True)
    if os.getpid() != parent:
        os._exit(0)
""")
    assert output == ["Uncertain", "done", "Rejected", "done"]


def test_late_reset_does_not_close_descriptors_that_the_child_has_reused(run: Run) -> None:
    output = run("""
def child():
    inherited = range(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)
    for descriptor in inherited:
        os.dup2(1, descriptor)
    kv.get("k")
    print(all(os.path.sameopenfile(1, descriptor) for descriptor in inherited))

kv = client()
kv.get("k")
in_child(child)
""")
    assert output == ["True"]
