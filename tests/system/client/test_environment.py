"""Using a client in several event loops, and running out of file descriptors."""

import pytest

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
poll = {"start": b"quiet", "revision": 1, "wait_ms": 20_000}
pending_task = loop.create_task(kv.execute(ops.Watch(**poll)))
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
    assert output == ["n1", "1", "n1", "Unavailable", "Rejected", "2"]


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
    outcomes.add(outcome(new.get, "k"))
    new.close()
    exhaust_descriptors()
print(*outcomes)
print(old.get("k").value.decode())
for fd in descriptors:
    os.close(fd)
before = resource_counts()
print(outcome(client().put, "k", "v"), resources_return_to(before))
old.close()
""")
    assert output == ["Unavailable", "v", "done True"]


def test_bench_reports_descriptor_exhaustion(programs: Programs) -> None:
    output = programs.run("""
import resource, subprocess

command = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", "--endpoint", ENDPOINT]
command += ["bench", "get", "--keys", "5", "--seconds", "0.1"]
command += ["--clients", "60", "--outstanding", "60"]
resource.setrlimit(resource.RLIMIT_NOFILE, (120, 120))
result = subprocess.run(command, capture_output=True, text=True)
print(result.returncode, "ulimit" in result.stderr)
""")
    assert output == ["2 True"]


@pytest.mark.ci
def test_many_clients_share_their_threads(programs: Programs) -> None:
    """Together they exceed ZeroMQ's default limit of 1,023 sockets."""
    output = programs.run("""
import resource, zmq

resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
before = resource_counts()
clients = [client() for _ in range(350)]
for kv in clients:
    kv.get("k")
_, thread_count = resource_counts()
zmq.Context.instance().destroy()  # The application's own context is a different one.
for kv in clients:
    kv.get("k")
    kv.close()
print(thread_count, resource_counts() == before)
""")
    assert output == ["3 True"]
