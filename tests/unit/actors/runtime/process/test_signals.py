"""Signals are not lost while threads exit or while the process re-executes itself."""

import signal
import socket
import subprocess
import sys

import pytest

THREAD_CHURN_SCRIPT = """
import signal, socket, threading
from queue import SimpleQueue
from dkv_actors.runtime.process.signals import SignalThread

received = SimpleQueue()
SignalThread((signal.SIGHUP,), received.put).start()
server = socket.create_server(("127.0.0.1", 0))

def serve():
    while True:
        connection = server.accept()[0]
        threading.Thread(target=lambda c=connection: (c.recv(1), c.close())).start()

threading.Thread(target=serve, daemon=True).start()
print(server.getsockname()[1], flush=True)
while received.get(timeout=20):
    print("received", flush=True)
"""

REEXEC_SCRIPT = """
import os, signal, sys, threading, time
from dkv_actors.runtime.process.signals import SignalThread

def handle(number):
    if number == signal.SIGTERM:
        handler_started.set()
        time.sleep(0.2)  # Make the handler slower than `exec`.
        os._exit(42)

def signal_and_execv(*args):
    os.kill(os.getpid(), signal.SIGTERM)
    execv(*args)

handler_started = threading.Event()
execv = os.execv
thread = SignalThread((signal.SIGTERM, signal.SIGHUP), handle)
thread.start()
if "REEXECUTED" in os.environ:
    thread.join(20)
    os._exit(1)
os.environ["REEXECUTED"] = "1"
if sys.argv[1] == "before":
    os.kill(os.getpid(), signal.SIGTERM)
    handler_started.wait()
else:
    os.execv = signal_and_execv
thread.reexec()
"""


@pytest.mark.ci
@pytest.mark.parametrize("when", ["before", "during"])
def test_signal_is_not_lost_during_reexec(when: str) -> None:
    assert subprocess.run((sys.executable, "-c", REEXEC_SCRIPT, when), check=False).returncode == 42


def test_signal_is_not_lost_while_thread_exits() -> None:
    """The kernel may deliver a signal to any thread that does not block it, even as it exits."""
    command = (sys.executable, "-c", THREAD_CHURN_SCRIPT)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        port = int(process.stdout.readline())
        for _ in range(100):
            socket.create_connection(("127.0.0.1", port)).close()
            process.send_signal(signal.SIGHUP)
            assert process.stdout.readline() == "received\n"
        process.kill()
