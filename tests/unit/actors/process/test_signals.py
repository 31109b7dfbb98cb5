"""Signals arrive while other threads start and end."""

import signal
import socket
import subprocess
import sys

import pytest

SCRIPT = """
import signal, socket, threading
from queue import SimpleQueue
from dkv_actors.process.signals import SignalThread

heard = SimpleQueue()
SignalThread((signal.SIGHUP,), heard.put).start()
server = socket.create_server(("127.0.0.1", 0))

def serve():
    while True:
        connection = server.accept()[0]
        threading.Thread(target=lambda c=connection: (c.recv(1), c.close())).start()

threading.Thread(target=serve, daemon=True).start()
print(server.getsockname()[1], flush=True)
while heard.get(timeout=20):
    print("heard", flush=True)
"""

AGAIN = """
import os, signal, sys, threading, time
from dkv_actors.process.signals import SignalThread

def handle(number):
    if number == signal.SIGTERM:
        taken.set()
        time.sleep(0.2)  # a handler that is slower than `exec`
        os._exit(42)

def end(*line):
    os.kill(os.getpid(), signal.SIGTERM)
    execv(*line)

taken, execv = threading.Event(), os.execv
thread = SignalThread((signal.SIGTERM, signal.SIGHUP), handle)
thread.start()
if "AGAIN" in os.environ:
    thread.join(20)
    os._exit(1)
os.environ["AGAIN"] = "1"
if sys.argv[1] == "before":
    os.kill(os.getpid(), signal.SIGTERM)
    taken.wait()
else:
    os.execv = end
thread.reexec()
"""


@pytest.mark.parametrize("when", ["before", "during"])
def test_a_signal_is_not_lost_when_the_program_starts_again(when: str) -> None:
    assert subprocess.run((sys.executable, "-c", AGAIN, when), check=False).returncode == 42


def test_a_signal_is_heard_even_if_another_thread_ends_at_that_moment() -> None:
    """The kernel may give the signal to the ending thread.

    So a node once missed its order to stop.
    """
    line = (sys.executable, "-c", SCRIPT)
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        port = int(process.stdout.readline())
        for _ in range(100):
            socket.create_connection(("127.0.0.1", port)).close()
            process.send_signal(signal.SIGHUP)
            assert process.stdout.readline() == "heard\n"
        process.kill()
