"""Signals arrive while other threads start and end."""

import signal
import socket
import subprocess
import sys

SCRIPT = """
import signal, socket, threading
from queue import SimpleQueue
from dkv.actors.process.signals import SignalThread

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
