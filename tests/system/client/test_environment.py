"""Using a client in several event loops, pickling it, and running out of file descriptors.

Each test runs a script in a new process, where `client()` connects to a running node. `outcome()`
calls a function, and returns its error as text or "done". `resource_counts()` counts open file
descriptors and threads. Tailing the Raft log (`tail`) serves as a call that blocks.
"""

from tests.support.processes.programs import Programs


def test_async_client_can_move_from_one_event_loop_to_the_next(programs: Programs) -> None:
    """The client is created outside any loop, then used in successive loops and in a thread."""
    output = programs.run("""
kv = async_client()
print(asyncio.run(kv.put("k", "1")).node)
print(asyncio.run(kv.get("k")).value.decode())
thread = threading.Thread(target=lambda: print(asyncio.run(kv.put("k", "2")).node))
thread.start()
thread.join()

loop = asyncio.new_event_loop()
pending_task = loop.create_task(kv.tail(wait_ms=1000))
loop.run_until_complete(asyncio.sleep(0.01))
asyncio.run(kv.get("k"))
print(outcome(loop.run_until_complete, pending_task))
loop.close()

async def main():
    await kv.get("k")
    other = asyncio.to_thread(outcome, lambda: asyncio.run(kv.get("k")))
    print(await other)
    print((await kv.get("k")).value.decode())
    await kv.close()

asyncio.run(main())
""")
    loop_closed = "Unavailable: the event loop that started this request has stopped"
    loop_in_use = "Rejected: this AsyncClient is in use by another event loop"
    assert output == [
        "n1",
        "1",
        "n1",
        loop_closed,
        f"{loop_in_use}; create one client per loop",
        "2",
    ]


def test_client_cannot_be_pickled(programs: Programs) -> None:
    output = programs.run("""
import copy, pickle

for kv in (client(), async_client()):
    for clone in (pickle.dumps, copy.deepcopy):
        try:
            clone(kv)
        except TypeError as error:
            print("create one in each process" in str(error))
""")
    assert output == ["True"] * 4


def test_descriptor_exhaustion_raises_a_recoverable_error(programs: Programs) -> None:
    """With two to four free descriptors, libzmq would abort the process."""
    output = programs.run("""
import resource

old = client()
old.put("k", "v")
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
descriptors = []

def exhaust_descriptors():
    try:
        while True:
            descriptors.append(os.open("/dev/null", os.O_RDONLY))
    except OSError:
        pass

exhaust_descriptors()
outcomes = set()
for spare in range(10):
    for _ in range(spare):
        os.close(descriptors.pop())
    new = client()
    newer = async_client()
    outcomes.add(outcome(new.get, "k").partition("(")[0])
    new.close()
    exhaust_descriptors()
print(*outcomes)
print(old.get("k").value.decode())
for fd in descriptors:
    os.close(fd)
before = resource_counts()
print(outcome(client().put, "k", "v"), resource_counts() == before)
old.close()
""")
    assert output == ["Unavailable: cannot open a socket ", "v", "done True"]


def test_bench_reports_descriptor_exhaustion(programs: Programs) -> None:
    output = programs.run("""
import resource, subprocess

command = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", "--endpoint", ENDPOINT]
command += ["bench", "get", "--keys", "5", "--seconds", "0.1"]
command += ["--clients", "60", "--outstanding", "60"]
resource.setrlimit(resource.RLIMIT_NOFILE, (120, 120))
result = subprocess.run(command, capture_output=True, text=True)
print(result.returncode, result.stderr.splitlines()[-1])
""")
    assert output[0].startswith("2 Error: cannot open a socket")
