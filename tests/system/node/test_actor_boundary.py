"""The actors of a real node, with its files, sockets and certificates, share nothing else."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from dkv import Client
from dkv._ids import Address
from dkv_actors.core.messages.address import ACTOR_NAMES
from dkv_actors.runtime.net.credentials import NodeCredentials
from dkv_actors.runtime.process import node as node_module
from dkv_actors.runtime.process.node import Node
from dkv_actors.runtime.settings import CertificateFiles, Settings
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.runtime.storage.file_guard import FileGuard
from tests.support.actors.sharing import find_references, find_shared_state
from tests.support.certificates.ca_directory import CaFixture
from tests.support.processes.ports import free_ports

# The log and the state machine use the same disk, and their stores report to the main thread's
# queue. The gateway and consensus check certificates against the same files. All threads
# refer to the interpreter's own state.
ENVIRONMENT = (DataDirectory, FileGuard, SimpleQueue, NodeCredentials, ThreadPoolExecutor)


def test_actors_share_only_their_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certs = tmp_path / "certs"
    CaFixture(certs).provision(int(time.time()))
    names = ("n1.cert", "n1.key", "trust", "server.cert", "server.key", "trust")
    peer, client = (Address("127.0.0.1", port) for port in free_ports(2))
    files = CertificateFiles(*(certs / name for name in names))
    settings = Settings("n1", tmp_path / "n1", peer, client, {"n1": peer}, files=files)

    def use_node(_node: Node) -> None:
        with Client(
            str(client), cert=certs / "admin.cert", key=certs / "admin.key", cacert=certs / "trust"
        ) as kv:
            kv.put("key", "value")
            assert kv.get("key")
            assert kv.status().node.secure

    # The node runs in this process, so it must leave the signals and the garbage collector alone.
    monkeypatch.setattr(node_module, "SignalThread", Mock())
    monkeypatch.setattr(Node, "_main_loop", use_node)
    node = Node(settings, Mock(busy_since_us=0))
    node.run(None)

    actors = {name: getattr(node._actors, name) for name in ACTOR_NAMES}
    assert find_references(actors) == []
    assert find_shared_state(actors, ENVIRONMENT) == []
