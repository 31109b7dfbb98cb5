"""A port that does not read what arrives, also when the connection ends.

Neither a stranger nor a pause may abort the process, or fill its memory.
"""

import subprocess
import sys

import pytest

# In a process of its own, because a failed assertion of libzmq ends the process.
SCRIPT = """
import sys, time, zmq
from dkv_actors.net.authenticator import ZapHandler
from dkv_actors.net.sockets import PeerPort, ClientPort, CLIENT_DOMAIN, PEER_DOMAIN
from dkv_actors.unsent import UnsentResponses
from dkv.counters import Counters
from dkv.ids import Address
from tests.support.processes.ports import free_ports

context, other = zmq.Context(io_threads=2), zmq.Context()
handler = ZapHandler(context, {}, insecure=True)
handler.start()
[number] = free_ports(1)
kind, domain, *more = {
    "peer": (PeerPort, PEER_DOMAIN), "client": (ClientPort, CLIENT_DOMAIN, UnsentResponses())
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


# A port, and `plug_in`, which connects to it by hand.
PORT = """
import resource, select, socket, struct, sys, time, zmq
from dkv_actors.net.authenticator import ZapHandler
from dkv_actors.net.mailbox import Budget
from dkv_actors.net.sockets import ClientPort, PeerPort, CLIENT_DOMAIN, PEER_DOMAIN
from dkv_actors.unsent import UnsentResponses
from dkv.counters import Counters
from dkv.ids import Address
from tests.support.processes.attackers import greeting

context = zmq.Context(io_threads=2)
handler = ZapHandler(context, {}, insecure=True)
handler.start()
kind, domain, *more = {
    "peer": (PeerPort, PEER_DOMAIN), "client": (ClientPort, CLIENT_DOMAIN, UnsentResponses())
}[sys.argv[1]]
here, connections = Address("127.0.0.1", 0), handler.connections[domain]
port = kind(context, here, domain, lambda: None, 1 << 20, Counters(), connections, *more)
PING = b"\\4\\7\\4PING\\0\\0"

def plug_in(waits=True):
    number = int(port.socket.last_endpoint.split(b":")[-1])
    plug = socket.create_connection(("127.0.0.1", number), 30)
    plug.sendall(greeting(b"NULL") + b"\\4\\x1c\\5READY\\x0bSocket-Type\\0\\0\\0\\6DEALER")
    heard = b""
    while b"READY" not in heard if waits else len(heard) < 64:
        heard += plug.recv(1_000 if waits else 64 - len(heard))
    return plug
"""

# Anyone who reaches the port can send 10,000 messages with heartbeats between them, then a reset.
HEARTBEATS = """
plug = plug_in()
plug.sendall((50 * b"\\0\\1x" + PING) * 200)
time.sleep(0.5)
plug.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
plug.close()
time.sleep(0.5)
read = 0
while port.socket.poll(200):
    read += len(port.drain(Budget(1_000, 1 << 20)))
print(read + port.counters.get("messages_of_ended_connections"), flush=True)
"""

# Each part arrives alone, because the next one waits for the answer to a heartbeat.
SMALL_PARTS = """
plug, before = plug_in(), resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(3_000):
    plug.sendall(b"\\1\\x40" + bytes(64) + PING)
    plug.recv(100)
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before, flush=True)
"""

REMAINS = """
bystander, plug = plug_in(), plug_in()
plug.sendall(b"\\0\\1x" * 30_000)
plug.close()
while len(connections) > 1:
    time.sleep(0.01)
while not connections.is_blocked("insecure"):
    port.drain(Budget(100, 1 << 20))
    assert port.socket.poll(0)
assert bystander.recv(1) == b"", "it has the same key"
late = plug_in(waits=False)
assert not select.select([late], [], [], 0.3)[0], "it was admitted beside the remains"
while port.socket.poll(0):
    port.drain(Budget(100, 1 << 20))
assert b"READY" in late.recv(100)
print("admitted", flush=True)
"""

# The port leaves its address, as it does for a new key.
RENEWED = """
plug, give_up = plug_in(), time.monotonic() + 10
port.socket.unbind(port.socket.last_endpoint)
while len(connections) and time.monotonic() < give_up:
    port.socket.poll(10)
print(len(connections), flush=True)
"""

# On one processor, and with a low priority, the I/O thread often stops in the midst of a handshake.
CHOSEN_IDS = """
import hashlib, os, threading, zmq
from dkv_actors.net.authenticator import ZapHandler
from dkv_actors.net.sockets import Port, CLIENT_DOMAIN, KeyPair
from dkv.counters import Counters
from dkv.ids import Address

os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
context, keys = zmq.Context(io_threads=2), KeyPair(*zmq.curve_keypair())
handler = ZapHandler(context, {}, insecure=False)
for thread in {*map(int, os.listdir("/proc/self/task"))} - {threading.get_native_id()}:
    os.setpriority(os.PRIO_PROCESS, thread, os.getpriority(os.PRIO_PROCESS, 0) + 5)
handler.start()
here, connections = Address("127.0.0.1", 0), handler.connections[CLIENT_DOMAIN]
port = Port(context, here, CLIENT_DOMAIN, lambda: keys, 1_000, Counters(), connections)
other, chosen = zmq.Context(), 0
for number in range(300):
    with other.socket(zmq.DEALER) as stranger:
        stranger.curve_publickey, stranger.curve_secretkey = keys
        stranger.curve_serverkey, stranger.routing_id = keys.public, b"mine %d" % number
        stranger.connect(port.socket.last_endpoint.decode())
        stranger.send(b"")
        while not port.socket.poll(0):  # busy, as a node under load is
            hashlib.sha256(bytes(1 << 16))
        chosen += port.socket.recv_multipart()[0] == stranger.routing_id
print(chosen, flush=True)
os._exit(0)
"""


def _printed(script: str, kind: str) -> str:
    run = subprocess.run(
        [sys.executable, "-c", script, kind],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert run.stdout, run.stderr
    return run.stdout.strip()


def test_no_connection_keeps_the_id_that_it_chose() -> None:
    """libzmq would never free the messages of a second connection with that id."""
    assert _printed(CHOSEN_IDS, "client") == "0"


def test_the_connections_of_a_closed_listener_are_forgotten() -> None:
    """Else whatever got their descriptors next would be charged to them, and ended."""
    assert _printed(PORT + RENEWED, "peer") == "0"


def test_a_small_part_of_a_message_takes_little_memory() -> None:
    """Each took more than a page, so the limit on unread bytes allowed gigabytes."""
    new_pages = int(_printed(PORT + SMALL_PARTS, "client"))
    assert new_pages < 1_000


@pytest.mark.parametrize("kind", ["peer", "client"])
def test_a_key_waits_until_the_remains_of_its_ended_connections_are_read(kind: str) -> None:
    assert _printed(PORT + REMAINS, kind) == "admitted"


@pytest.mark.parametrize("kind", ["peer", "client"])
def test_heartbeats_after_a_full_pipe_do_not_end_a_node(kind: str) -> None:
    assert _printed(PORT + HEARTBEATS, kind) == "10000"


@pytest.mark.parametrize("kind", ["peer", "client"])
def test_a_connection_may_end_while_its_pipe_is_full(kind: str) -> None:
    """Found by a chaos run: a node that was paused for 7 s under load aborted when it went on."""
    assert _printed(SCRIPT, kind) == "alive"
