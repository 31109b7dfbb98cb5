"""A port whose pipe is full when the connection ends.

Neither a stranger nor a pause may abort the process.
"""

import subprocess
import sys

import pytest

# In a process of its own, because a failed assertion of libzmq ends the process.
SCRIPT = """
import sys, time, zmq
from actors.net.zap import ZapHandler
from actors.net.sockets import PeerPort, ClientPort, CLIENT_DOMAIN, PEER_DOMAIN
from actors.net.unsent import Unsent
from dkv.counters import Counters
from dkv.ids import Address
from tests.system.real.ports import free_ports

context, other = zmq.Context(io_threads=2), zmq.Context()
handler = ZapHandler(context, {}, insecure=True)
handler.start()
[number] = free_ports(1)
kind, domain, *more = {
    "peer": (PeerPort, PEER_DOMAIN), "client": (ClientPort, CLIENT_DOMAIN, Unsent())
}[sys.argv[1]]
address, connections = Address("127.0.0.1", number), handler.connections[domain]
port = kind(context, address, domain, lambda: None, 1 << 20, Counters(), connections, *more)
sender = other.socket(zmq.DEALER)
sender.set(zmq.SNDHWM, 0)
sender.connect(f"tcp://127.0.0.1:{number}")
for _ in range(30_000):
    sender.send(b"x" * 1_000)  # more than the port's pipe holds, and nothing reads it
time.sleep(0.5)
sender.close(0)
other.term()
time.sleep(2.5)
print("alive", flush=True)
"""


# Anyone who reaches the port can send 10,000 messages with heartbeats between them, then a reset.
HEARTBEATS = """
import socket, struct, time, zmq
from actors.net.zap import ZapHandler
from actors.net.mailbox import Budget
from actors.net.sockets import ClientPort, CLIENT_DOMAIN
from actors.net.unsent import Unsent
from dkv.counters import Counters
from dkv.ids import Address
from tests.system.real.strangers import greeting

context = zmq.Context(io_threads=2)
handler = ZapHandler(context, {}, insecure=True)
handler.start()
here, connections = Address("127.0.0.1", 0), handler.connections[CLIENT_DOMAIN]
more = Counters(), connections, Unsent()
port = ClientPort(context, here, CLIENT_DOMAIN, lambda: None, 1 << 20, *more)
plug = socket.create_connection(("127.0.0.1", port.bound.port))
plug.sendall(greeting(b"NULL") + b"\\4\\x1c\\5READY\\x0bSocket-Type\\0\\0\\0\\6DEALER")
heard = b""
while b"READY" not in heard:
    heard += plug.recv(1_000)
plug.sendall((50 * b"\\0\\1x" + b"\\4\\7\\4PING\\0\\0") * 200)
time.sleep(0.5)
plug.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
plug.close()
time.sleep(0.5)
counters = port.counters  # nothing is read for a connection that has ended
while counters.get("messages_of_ended_connections") < 10_000 and port.socket.poll(2_000):
    port.drain(Budget(1_000, 1 << 20))
print(counters.get("messages_of_ended_connections"), flush=True)
"""


def test_heartbeats_after_a_full_pipe_do_not_end_a_node() -> None:
    run = subprocess.run(
        [sys.executable, "-c", HEARTBEATS], capture_output=True, text=True, check=False
    )
    assert run.stdout == "10000\n", run.stderr


@pytest.mark.parametrize("kind", ["peer", "client"])
def test_a_connection_may_end_while_its_pipe_is_full(kind: str) -> None:
    """Found by a chaos run: a node that was paused for 7 s under load aborted when it went on."""
    run = subprocess.run(
        [sys.executable, "-c", SCRIPT, kind], capture_output=True, text=True, check=False
    )
    assert run.stdout == "alive\n", run.stderr
