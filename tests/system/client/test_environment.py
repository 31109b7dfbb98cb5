"""The surroundings of clients in real programs: event loops, copies, a lack of descriptors."""

from tests.support.processes.programs import Programs


def test_an_async_client_can_move_from_one_event_loop_to_the_next(programs: Programs) -> None:
    """It is made outside any loop, used in two loops one after the other, and in another thread."""
    said = programs.run("""
kv = async_client()
print(asyncio.run(kv.put("k", "1")).node)
print(asyncio.run(kv.get("k")).value.decode())
thread = threading.Thread(target=lambda: print(asyncio.run(kv.put("k", "2")).node))
thread.start()
thread.join()

loop = asyncio.new_event_loop()
left = loop.create_task(kv.tail(wait_ms=1000))
loop.run_until_complete(asyncio.sleep(0.01))
asyncio.run(kv.get("k"))
print(outcome(loop.run_until_complete, left))
loop.close()

async def main():
    await kv.get("k")
    other = asyncio.to_thread(outcome, lambda: asyncio.run(kv.get("k")))
    print(await other)
    print((await kv.get("k")).value.decode())
    await kv.close()
asyncio.run(main())
""")
    ended = "Unavailable: the event loop in which it was begun has ended"
    running = "Rejected: another event loop uses this AsyncClient, and is still running"
    assert said == ["n1", "1", "n1", ended, f"{running}: make one for each loop", "2"]


def test_a_client_cannot_be_pickled(programs: Programs) -> None:
    said = programs.run("""
import copy, pickle
for kv in (client(), async_client()):
    for take in (pickle.dumps, copy.deepcopy):
        try: take(kv)
        except TypeError as error: print("make one in each process" in str(error))
""")
    assert said == ["True"] * 4


def test_a_program_without_spare_descriptors_gets_an_error_and_goes_on(programs: Programs) -> None:
    """libzmq would end the program if two to four descriptors were left."""
    said = programs.run("""
import resource
old = client()
old.put("k", "v")
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
held = []
def fill():
    try:
        while True: held.append(os.open("/dev/null", os.O_RDONLY))
    except OSError: pass
fill()
told = set()
for spare in range(10):
    for _ in range(spare): os.close(held.pop())
    new, newer = client(), async_client()
    told.add(outcome(new.get, "k").partition("(")[0])
    new.close()
    fill()
print(*told)
print(old.get("k").value.decode())
for each in held: os.close(each)
before = resource_counts()
print(outcome(client().put, "k", "v"), resource_counts() == before)
old.close()
""")
    assert said == ["Unavailable: no sockets can be opened ", "v", "done True"]


def test_a_benchmark_with_more_connections_than_descriptors_says_so(programs: Programs) -> None:
    said = programs.run("""
import resource, subprocess
line = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", "--endpoint", ENDPOINT]
line += ["bench", "get", "--keys", "5", "--seconds", "0.1"]
line += ["--clients", "60", "--outstanding", "60"]
resource.setrlimit(resource.RLIMIT_NOFILE, (120, 120))
done = subprocess.run(line, capture_output=True, text=True)
print(done.returncode, done.stderr.splitlines()[-1])
""")
    assert said[0].startswith("2 Error: no sockets can be opened")
