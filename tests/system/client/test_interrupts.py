"""Calls that end before their outcome: by Ctrl-C, a signal handler, or a cancelled task."""

import pytest

from tests.support.processes.programs import Programs
from tests.support.sizes import IS_LONG

SECONDS, STEP = (30, 1) if IS_LONG else (2, 3)


def test_a_call_after_ctrl_c_works(programs: Programs) -> None:
    said = programs.run("""
kv, akv = client(), async_client()
def interrupt(): os.kill(os.getpid(), signal.SIGINT)
async def watch():
    async for page in akv.tails(): pass
threading.Timer(0.1, interrupt).start()
try:
    for page in kv.tails(): pass
except KeyboardInterrupt: print(kv.put("k", "v").node)
threading.Timer(0.1, interrupt).start()
try: asyncio.run(watch())
except KeyboardInterrupt: print(asyncio.run(akv.put("k", "v")).node)
kv.close()
asyncio.run(akv.close())
""")
    assert said == ["n1", "n1"]


@pytest.mark.scalable
def test_interruptions_at_any_place_break_no_promise(programs: Programs) -> None:
    """A timer interrupts one thread at any place of the client's code, while others write.

    All of them go on, and no write that was definitely refused has happened. Python drops an
    exception that is raised in a finaliser, so the loop does not rely on getting each one.
    """
    said = programs.run(
        f"""
SECONDS = {SECONDS}
"""
        """
import random
class Interrupted(Exception): pass
def interrupt(*_):
    global is_set
    is_set = False
    raise Interrupted
sys.unraisablehook = lambda lost: lost.exc_type is Interrupted or sys.__unraisablehook__(lost)
signal.signal(signal.SIGALRM, interrupt)
kv, dice, stop = client(), random.Random(1), False
done, refused = [], []
def write(number):
    count = 0
    while not stop:
        names = [f"write{number}/{count + i}" for i in range(5)]
        count += 5
        with kv.pipeline() as many:
            for name in names: many.put(name, "v")
        for name, found in zip(names, many.results()):
            if isinstance(found, Written): done.append(name)
            elif isinstance(found, Rejected): refused.append(name)
threads = [threading.Thread(target=write, args=(number,)) for number in range(3)]
for each in threads: each.start()
end, interrupted = time.monotonic() + SECONDS, 0
while time.monotonic() < end:
    try:
        is_set = True
        signal.setitimer(signal.ITIMER_REAL, 1e-6 + 0.004 * dice.random())
        while is_set:
            try: kv.get("k")
            except RequestError: pass
    except Interrupted: interrupted += 1
stop = True
for each in threads: each.join()
there = {item.key.decode() for item in kv.list("write", keys_only=True)}
print(interrupted > 20, len(done) > 20, set(done) <= there, there.isdisjoint(refused))
kv.close()
""",
        timeout_s=SECONDS + 60,
    )
    assert said == ["True True True True"]


def test_the_exception_of_a_signal_handler_reaches_the_program(programs: Programs) -> None:
    """It is raised after each call that the client's code makes. `TimeoutError` is what alarms
    usually raise; the client once took it for a malformed reply, or for a lack of sockets."""
    said = programs.run("""
def swallowed(at):
    '''The function in which the exception was raised and lost; None after the last place.'''
    places = []
    def profile(frame, event, arg):
        if frame.f_globals["__name__"].startswith("dkv.") and event in ("return", "c_return"):
            places.append(frame.f_code.co_name)
            if len(places) == at: raise TimeoutError
    kv.get("k")
    try:
        sys.setprofile(profile)
        outcome(kv.get, "k")
    except TimeoutError: return ""
    finally: sys.setprofile(None)
    return places[at - 1] if len(places) >= at else None
kv, lost = client(), []
while (place := swallowed(len(lost) + 1)) is not None: lost.append(place)
print(len(lost) > 50, {*lost})
kv.close()
""")
    assert said == ["True {''}"]


@pytest.mark.scalable
def test_a_program_ends_wherever_ctrl_c_interrupted_it(programs: Programs) -> None:
    """It is interrupted where functions begin or return, from the first call to the last socket.

    A half-made socket once kept the program waiting for ever.
    """
    said = programs.run(
        f"STEP = {STEP}"
        """
class Stop(BaseException): pass
def interrupted(call, at):
    '''Whether it had so many places.'''
    left = at
    def trace(frame, event, arg):
        nonlocal left
        left -= event != "line" and frame.f_code.co_name != "__del__"
        if not left: raise Stop
        return trace
    sys.settrace(trace)
    try: call()
    except Stop: pass
    finally: sys.settrace(None)
    return left <= 0
def meets(which, at):
    child = os.fork()
    if child: return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    signal.alarm(10)
    kv = client()
    if which == "close": kv.get("k")
    more = interrupted({"get": lambda: kv.get("k"), "close": kv.close}[which], at)
    if which == "get": kv.get("k")
    kv.close()
    os._exit(0 if more else 1)
for which in "get", "close":
    at = 1
    while not (ended := meets(which, at)): at += STEP
    print(which, at > 50, ended)
"""
    )
    assert said == ["get True 1", "close True 1"]


def test_a_signal_handler_can_use_the_client_that_it_interrupts(programs: Programs) -> None:
    """For example, a service may remove its name from a list when it is told to end."""
    said = programs.run("""
kv = client()
kv.put("service", "here")
def end(*_):
    kv.delete("service")
    print(kv.get("service"))
    kv.close()
signal.signal(signal.SIGTERM, end)
threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGTERM)).start()
def watch():
    for page in kv.tails(): pass
print(outcome(watch))
kv.close()
print(resource_counts()[1])
""")
    assert said == ["None", "Rejected: the client is closed: make a new one", "1"]


def test_an_abandoned_call_is_not_sent_later(programs: Programs) -> None:
    """The node is silent at first, so there is no session yet in which the calls could be sent."""
    said = programs.run("""
def interrupt(*_): raise TimeoutError
signal.signal(signal.SIGALRM, interrupt)
kv = client()

async def main():
    kv = async_client()
    pause_node()
    try: await asyncio.wait_for(kv.put("cancelled", "v"), 0.1)
    except asyncio.TimeoutError: print("cancelled")
    finally: os.kill(NODE, signal.SIGCONT)
    await kv.put("k", "v")
    await kv.close()

pause_node()
try:
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    kv.put("interrupted", "v")
except TimeoutError: print("interrupted")
finally: os.kill(NODE, signal.SIGCONT)
kv.put("k", "v")
asyncio.run(main())
print(kv.get("interrupted"), kv.get("cancelled"))
kv.close()
""")
    assert said == ["interrupted", "cancelled", "None None"]
