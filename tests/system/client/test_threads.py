"""Threads that share a client."""

from tests.support.processes.programs import Programs


def test_the_timeout_of_each_thread_counts_from_its_call(programs: Programs) -> None:
    """Nothing answers. Once the threads waited one after the other."""
    said = programs.run("""
kv, took = Client("127.0.0.1:1", insecure=True, timeout=1), []
def ask():
    began = time.monotonic()
    said = outcome(kv.get, "k")
    took.append((said.partition(":")[0], time.monotonic() - began < 4))
threads = [threading.Thread(target=ask) for _ in range(8)]
for each in threads: each.start()
for each in threads: each.join()
print(len(took), *set(took))
""")
    assert said == ["8 ('Unavailable', True)"]


def test_a_call_does_not_wait_for_a_call_of_another_thread(programs: Programs) -> None:
    """The other call waits up to a second for news of the log."""
    said = programs.run("""
kv = client()
kv.put("k", "v")
stop = False
def watch():
    for page in kv.tails():
        if stop: break
watcher = threading.Thread(target=watch)
watcher.start()
def longest_call():
    time.sleep(0.2)
    longest = 0
    for _ in range(20):
        began = time.monotonic()
        kv.get("k")
        longest = max(longest, time.monotonic() - began)
    return longest
# A busy machine delays some rounds. Waiting for the other thread would delay all of them.
is_independent = any(longest_call() < 0.7 for _ in range(5))
stop = True
watcher.join()
print(is_independent)
kv.close()
""")
    assert said == ["True"]


def test_each_thread_gets_its_own_answers(programs: Programs) -> None:
    said = programs.run("""
kv, wrong = client(), []
def work(number):
    for count in range(30):
        value = f"{number}/{count}".encode()
        kv.put(f"thread{number}", value)
        if kv.get(f"thread{number}").value != value: wrong.append(value)
        with kv.pipeline() as many:
            for each in range(5): many.put(f"thread{number}/{each}", value)
        if [r for r in many.results() if not isinstance(r, Written)]: wrong.append(value)
threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
for each in threads: each.start()
for each in threads: each.join()
print(wrong, kv.count("thread"))
kv.close()
""")
    assert said == ["[] 48"]
