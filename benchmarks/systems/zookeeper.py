"""A three-node ZooKeeper cluster, and a minimal client for its protocol.

By default, ZooKeeper syncs its transaction log before acknowledging a write (forceSync). Its
closest equivalent of a linearizable read is `sync` followed by a get on the same connection, so
that is what the benchmark sends. The guarantee is weaker, because the leader responds to `sync`
without contacting a quorum.
"""

import os
import shutil
import socket
import struct
from abc import ABC, abstractmethod
from pathlib import Path

from benchmarks.harness.closed_loop import ClosedLoop, RunFailedError
from benchmarks.harness.processes import Processes
from benchmarks.harness.workloads import KEY_COUNT, VALUE, RunResult, Workload, warmup_s
from tests.support.processes.ports import free_ports

_NODES = 3
_JAR = Path(os.environ.get("ZOOKEEPER_JAR", "/usr/share/java/zookeeper.jar"))
_CONF = Path("/etc/zookeeper/conf")  # Contains the log4j configuration.
_CREATE = 1
_GET = 4
_PUT = 5
_SYNC = 9
_TIMEOUT_MS = 30_000
_WARMUP_S = 3.0  # Gives the JIT compiler time to optimize the hot paths.
_REPLY_HEADER_BYTES = 16  # xid, zxid, error


class ZooKeeper:
    """A ZooKeeper cluster. Implements `benchmarks.raw.System`."""

    name = "zookeeper"

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._processes = Processes(directory)
        ports = free_ports(3 * _NODES)
        self._client_ports = ports[:3]
        self._quorum_ports = ports[3:6]
        self._election_ports = ports[6:]

    @staticmethod
    def missing_packages() -> list[str]:
        """Return the Debian packages that still need to be installed."""
        java = [] if shutil.which("java") else ["default-jre-headless"]
        return java + ([] if _JAR.exists() else ["zookeeper"])

    @staticmethod
    def can_run() -> bool:
        return not ZooKeeper.missing_packages()

    def clients(self, workload: Workload) -> list[str]:
        """Return the load generators. ZooKeeper always pipelines, so that variant is skipped."""
        return [] if workload.pipelined else ["python"]

    @property
    def pids(self) -> list[int]:
        return self._processes.pids

    def version(self) -> str:
        text = _send_admin_command(self._client_ports[0], b"srvr")
        return text.partition("version: ")[2].partition(",")[0].partition("-")[0]

    def start(self) -> None:
        """Start the nodes, put all keys, and warm up."""
        servers = "".join(
            f"server.{i + 1}=127.0.0.1:{quorum}:{election}\n"
            for i, (quorum, election) in enumerate(
                zip(self._quorum_ports, self._election_ports, strict=True)
            )
        )
        for i, port in enumerate(self._client_ports):
            data = self.directory / f"n{i}"
            data.mkdir()
            (data / "myid").write_text(str(i + 1))
            settings = self.directory / f"n{i}.cfg"
            settings.write_text(
                f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={data}\nclientPort={port}\n"
                "clientPortAddress=127.0.0.1\nadmin.enableServer=false\nmaxClientCnxns=0\n"
                f"4lw.commands.whitelist=srvr\n{servers}"
            )
            self._processes.start(f"n{i}", [
                "java", "-Xmx1000m", "-Dzookeeper.root.logger=WARN,CONSOLE",
                f"-Dzookeeper.log.dir={self.directory}", "-cp", f"{_CONF}:{_JAR}",
                "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(settings),
            ])  # fmt: skip
        self._processes.wait_until(self._all_serve, "ZooKeeper leader")
        self._preload(_CreateParentSession, 1, 1)
        self._preload(_CreateKeySession, 64, KEY_COUNT)
        for workload in (Workload("put", 64), Workload("get", 64)):
            self.run("python", workload, _WARMUP_S)

    def run(self, _client: str, workload: Workload, seconds: float) -> RunResult:
        protocol_factory = {"put": PutSession, "get": SyncAndGetSession}[workload.operation]
        if workload.consistency == "serializable":
            protocol_factory = GetSession
        ports = [self._port(workload.at_follower)]
        loop = ClosedLoop(
            "python",
            protocol_factory,
            ports,
            workload.outstanding,
            connections=workload.connection_count,
        )
        return loop.run(seconds, warmup_s(seconds))

    def close(self) -> None:
        self._processes.kill()

    def _preload(self, protocol_factory: "type[Session]", outstanding: int, count: int) -> None:
        loop = ClosedLoop(
            "ZooKeeper preload",
            protocol_factory,
            [self._port()],
            outstanding,
            lambda number: number,
        )
        loop.run_requests(count)

    def _port(self, at_follower: bool = False) -> int:
        """Return the leader's port, or that of a follower."""
        leader = self._leader_port()
        if leader is None:
            raise RunFailedError("ZooKeeper has lost its leader")
        return next(port for port in self._client_ports if (port != leader) == at_follower)

    def _leader_port(self) -> int | None:
        for port in self._client_ports:
            if "Mode: leader" in _send_admin_command(port, b"srvr"):
                return port
        return None

    def _all_serve(self) -> bool:
        return all("Mode: " in _send_admin_command(port, b"srvr") for port in self._client_ports)


def _send_admin_command(port: int, command: bytes) -> str:
    with socket.create_connection(("127.0.0.1", port), timeout=2) as sock:
        sock.sendall(command)
        text = b""
        while received := sock.recv(4096):
            text += received
    return text.decode(errors="replace")


# A packet is a length followed by big-endian fields in Jute, ZooKeeper's serialization format.
def path(number: int) -> bytes:
    """Return a path of 16 bytes."""
    return b"/bench/%09d" % number


def _length_prefixed(content: bytes) -> bytes:
    return struct.pack(">i", len(content)) + content


def _packet(content: bytes) -> bytes:
    return _length_prefixed(content)


class Session(ABC):
    """A `closed_loop.ClientProtocol` for ZooKeeper. Each subclass sends one type of request.

    Measured requests have even request ids (xids). Odd ids are reserved for `sync` requests.
    """

    def __init__(self) -> None:
        self._xid = 0
        self._buffer = b""

    def handshake(self, sock: socket.socket) -> None:
        no_session = (
            struct.pack(">iqiq", 0, 0, _TIMEOUT_MS, 0) + _length_prefixed(bytes(16)) + b"\0"
        )
        sock.sendall(_packet(no_session))
        (length,) = struct.unpack(">i", _receive_exactly(sock, 4))
        _receive_exactly(sock, length)

    def request(self, number: int) -> tuple[int, bytes]:
        self._xid += 2
        return self._xid, self.encode_request(self._xid, number)

    @abstractmethod
    def encode_request(self, xid: int, number: int) -> bytes:
        """Return the bytes of a request for the key with this number."""

    def is_valid_response(self, body: bytes) -> bool:
        """Return whether a successful response has the expected body."""
        return True

    def parse_responses(self, received: bytes) -> tuple[list[tuple[int, bool]], bytes]:
        buffer = self._buffer + received
        offset = 0
        responses: list[tuple[int, bool]] = []
        while len(buffer) - offset >= 4:
            end = offset + 4 + int.from_bytes(buffer[offset : offset + 4], "big")
            if end > len(buffer):
                break
            xid, _zxid, error = struct.unpack_from(">iqi", buffer, offset + 4)
            if xid > 0 and xid % 2 == 0:
                body = buffer[offset + 4 + _REPLY_HEADER_BYTES : end]
                responses.append((xid, error == 0 and self.is_valid_response(body)))
            elif xid > 0 and error:
                raise RunFailedError(f"ZooKeeper rejected a sync request with error {error}")
            offset = end
        self._buffer = buffer[offset:]
        return responses, b""


class PutSession(Session):
    def encode_request(self, xid: int, number: int) -> bytes:
        any_version = struct.pack(">i", -1)
        head = struct.pack(">ii", xid, _PUT)
        return _packet(
            head + _length_prefixed(path(number)) + _length_prefixed(VALUE) + any_version
        )


class GetSession(Session):
    def encode_request(self, xid: int, number: int) -> bytes:
        no_watch = b"\0"
        return _packet(struct.pack(">ii", xid, _GET) + _length_prefixed(path(number)) + no_watch)

    def is_valid_response(self, body: bytes) -> bool:
        return body[4 : 4 + len(VALUE)] == VALUE


class SyncAndGetSession(GetSession):
    """Sends `sync` before each get. Responses are ordered, so the get's latency covers both."""

    def encode_request(self, xid: int, number: int) -> bytes:
        sync = _packet(struct.pack(">ii", xid + 1, _SYNC) + _length_prefixed(path(number)))
        return sync + super().encode_request(xid, number)


class _CreateParentSession(Session):
    """Creates the parent of all keys."""

    def encode_request(self, xid: int, number: int) -> bytes:
        open_acl = (
            struct.pack(">ii", 1, 31) + _length_prefixed(b"world") + _length_prefixed(b"anyone")
        )
        znode = (
            _length_prefixed(self.znode(number))
            + _length_prefixed(VALUE)
            + open_acl
            + struct.pack(">i", 0)
        )
        return _packet(struct.pack(">ii", xid, _CREATE) + znode)

    def znode(self, number: int) -> bytes:
        return b"/bench"


class _CreateKeySession(_CreateParentSession):
    def znode(self, number: int) -> bytes:
        return path(number)


def _receive_exactly(sock: socket.socket, count: int) -> bytes:
    received = b""
    while len(received) < count:
        part = sock.recv(count - len(received))
        if not part:
            raise OSError("ZooKeeper closed the connection")
        received += part
    return received
