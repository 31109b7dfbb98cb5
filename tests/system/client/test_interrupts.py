"""Calls that are interrupted by Ctrl-C, a signal handler or task cancellation."""

import pytest

from tests.support.processes.programs import Programs


def test_call_after_ctrl_c_works(programs: Programs) -> None:
    output = programs.run("""
kv = client()
async_kv = async_client()

def interrupt():
    os.kill(os.getpid(), signal.SIGINT)

async def watch():
    # Unlike a timer thread, the loop's timer cannot fire before this task waits in the client.
    asyncio.get_running_loop().call_later(0.1, interrupt)
    while True:
        await async_kv.execute(LONG_POLL)

signal_when_blocked(signal.SIGINT)
try:
    while True:
        kv.execute(LONG_POLL)
except KeyboardInterrupt:
    print(kv.put("k", "v").node)
try:
    asyncio.run(watch())
except KeyboardInterrupt:
    print(asyncio.run(async_kv.put("k", "v")).node)
kv.close()
asyncio.run(async_kv.close())
""")
    assert output == ["n1", "n1"]


@pytest.mark.parametrize("count", [300, pytest.param(5_000, marks=pytest.mark.nightly)])
def test_random_interruptions_keep_write_results_correct(programs: Programs, count: int) -> None:
    """A timer interrupts one thread at random points in the client while other threads write.

    All threads keep working, and no rejected write is applied. Python discards exceptions raised
    in finalizers, so the loop does not rely on catching every interruption.
    """
    output = programs.run(
        f"INTERRUPTIONS = {count}"
        """
import random

class Interrupted(Exception):
    pass

def interrupt(*_):
    global is_timer_armed
    is_timer_armed = False
    raise Interrupted

def ignore_interruptions(unraisable):
    if unraisable.exc_type is not Interrupted:
        sys.__unraisablehook__(unraisable)

sys.unraisablehook = ignore_interruptions
signal.signal(signal.SIGALRM, interrupt)
kv = client()
rng = random.Random(1)
stop = False
acknowledged = []
rejected = []

def write(number):
    count = 0
    while not stop:
        names = [f"write{number}/{count + i}" for i in range(5)]
        count += 5
        with kv.pipeline() as pipeline:
            for name in names:
                pipeline.put(name, "v")
        for name, result in zip(names, pipeline.results()):
            if isinstance(result, Written):
                acknowledged.append(name)
            elif isinstance(result, Rejected):
                rejected.append(name)

threads = [threading.Thread(target=write, args=(number,)) for number in range(3)]
for thread in threads:
    thread.start()
interrupted = 0
while interrupted < INTERRUPTIONS or len(acknowledged) <= 20:
    try:
        is_timer_armed = True
        signal.setitimer(signal.ITIMER_REAL, 1e-6 + 0.004 * rng.random())
        while is_timer_armed:
            try:
                kv.get("k")
            except RequestError:
                pass
    except Interrupted:
        interrupted += 1
stop = True
for thread in threads:
    thread.join()
stored_keys = {item.key.decode() for item in kv.list("write", keys_only=True)}
print(set(acknowledged) <= stored_keys, stored_keys.isdisjoint(rejected))
kv.close()
""",
    )
    assert output == ["True True"]


def test_exception_from_a_signal_handler_propagates(programs: Programs) -> None:
    """An exception is injected after each function call that the client makes.

    Alarm handlers usually raise `TimeoutError`. The client must not mistake that for a malformed
    response or a socket error.
    """
    output = programs.run("""
def inject_at(position):
    '''Return the function that swallowed the exception, "" if none did, or None past the end.'''
    functions = []

    def profile(frame, event, arg):
        if frame.f_globals["__name__"].startswith("dkv.") and event in ("return", "c_return"):
            functions.append(frame.f_code.co_name)
            if len(functions) == position:
                raise TimeoutError

    kv.get("k")
    try:
        sys.setprofile(profile)
        outcome(kv.get, "k")
    except TimeoutError:
        return ""
    finally:
        sys.setprofile(None)
    return functions[position - 1] if len(functions) >= position else None

kv = client()
results = []
while (function := inject_at(len(results) + 1)) is not None:
    results.append(function)
print(len(results) > 50, set(results))
kv.close()
""")
    assert output == ["True {''}"]


@pytest.mark.parametrize("stride", [11, pytest.param(1, marks=pytest.mark.nightly)])
def test_program_exits_wherever_ctrl_c_interrupts_it(programs: Programs, stride: int) -> None:
    """The first request and `close` are interrupted at every `stride`th function entry or return.

    A partly initialized socket must not make the program hang, nor another client that shares the
    I/O thread. That client is open at every other position.
    """
    output = programs.run(
        f"POSITION_STRIDE = {stride}"
        """
class Stop(BaseException):
    pass

def interrupt_at(call, position):
    '''Interrupt `call` at the given trace event, and return whether it got that far.'''
    remaining = position

    def trace(frame, event, arg):
        nonlocal remaining
        # Python discards exceptions in finalizers, as of a generator that `all` has abandoned.
        if event != "line" and frame.f_code.co_name not in ("__del__", "<genexpr>"):
            remaining -= 1
        if not remaining:
            raise Stop
        return trace

    sys.settrace(trace)
    try:
        call()
    except Stop:
        pass
    finally:
        sys.settrace(None)
    return remaining <= 0

def run_in_child(method, position):
    child = os.fork()
    if child:
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    signal.alarm(60)
    kv = client()
    other = client()
    if position % 2:
        other.get("k")
    if method == "close":
        kv.get("k")
    was_interrupted = interrupt_at(
        {"get": lambda: kv.get("k"), "close": kv.close}[method], position
    )
    if method == "get":
        kv.get("k")
    kv.close()
    other.get("k")
    other.close()
    os._exit(0 if was_interrupted else 1)

for method in "get", "close":
    position = 1
    while not (exit_code := run_in_child(method, position)):
        position += POSITION_STRIDE
    print(method, position > 50, exit_code)
""",
    )
    assert output == ["get True 1", "close True 1"]


def test_signal_handler_can_use_the_client_that_it_interrupts(programs: Programs) -> None:
    """For example, a service may deregister itself on SIGTERM."""
    output = programs.run("""
kv = client()
kv.put("service", "here")

def shut_down(*_):
    kv.delete("service")
    print(kv.get("service"))
    kv.close()

signal.signal(signal.SIGTERM, shut_down)
signal_thread = signal_when_blocked(signal.SIGTERM)

def watch():
    while True:
        kv.execute(LONG_POLL)

print(outcome(watch))
kv.close()
signal_thread.join()
_, thread_count = resource_counts()
print(thread_count)
""")
    assert output == ["None", "Rejected", "1"]


def test_signal_handler_can_delete_many_keys(programs: Programs) -> None:
    output = programs.run("""
kv = client()
with kv.pipeline() as pipeline:
    for number in range(1_500):
        pipeline.put(f"many/{number}", "v")

def clean_up(*_):
    print(kv.delete_prefix("many/"))
    kv.close()

signal.signal(signal.SIGTERM, clean_up)
signal_when_blocked(signal.SIGTERM)

def watch():
    while True:
        kv.execute(LONG_POLL)

outcome(watch)
kv.close()
""")
    assert output == ["1500"]


def test_interrupted_deletion_does_not_go_on_later(programs: Programs) -> None:
    """The connection refuses all batches after the first, which are then due to be resent."""
    output = programs.run("""
from dkv.client._engine.connections import NodeSockets

kv = client()
with kv.pipeline() as pipeline:
    for number in range(1_500):
        pipeline.put(f"interrupted/{number}", "v")
send = NodeSockets.send
NodeSockets.send = lambda *args: args[2].count(b"delete_range") < 2 and send(*args)
poll_sockets = kv._driver._poll_sockets

def interrupt_while_paused():
    if any(len(group.calls) > 1 for group in kv._engine.retries._groups):
        raise KeyboardInterrupt
    return poll_sockets()

kv._driver._poll_sockets = interrupt_while_paused
try:
    kv.delete_prefix("interrupted/")
except KeyboardInterrupt:
    NodeSockets.send = send
    del kv._driver._poll_sockets
time.sleep(0.05)  # The pause before a resend is over.
kv.put("interrupted/new", "v")
kv.put("other", "v")
print(kv.count("interrupted/"))
kv.close()
""")
    assert output == ["501"]


def test_abandoned_call_is_not_sent_later(programs: Programs) -> None:
    """The node is paused, so the calls are still waiting for a session when they are abandoned."""
    output = programs.run("""
def interrupt(*_):
    raise TimeoutError

signal.signal(signal.SIGALRM, interrupt)
kv = client()

async def main():
    kv = async_client()
    pause_node()
    try:
        await asyncio.wait_for(kv.put("cancelled", "v"), 0.1)
    except asyncio.TimeoutError:
        print("cancelled")
    finally:
        os.kill(NODE, signal.SIGCONT)
    await kv.put("k", "v")
    await kv.close()

pause_node()
try:
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    kv.put("interrupted", "v")
except TimeoutError:
    print("interrupted")
finally:
    os.kill(NODE, signal.SIGCONT)
kv.put("k", "v")
asyncio.run(main())
print(kv.get("interrupted"), kv.get("cancelled"))
kv.close()
""")
    assert output == ["interrupted", "cancelled", "None None"]
