"""Keeps `dkv restore --if-empty` off the network."""

import pytest

from dkv_actors.core.cluster.discovery import NodeInfo
from dkv_actors.runtime.process.joining import Answers
from dkv_services.restore import unattended


@pytest.fixture(autouse=True)
def peers(monkeypatch: pytest.MonkeyPatch) -> list[NodeInfo]:
    """The answers of the other members, to which a test may add."""
    peers: list[NodeInfo] = []
    monkeypatch.setattr(unattended, "ask_peers", lambda *_: Answers(peers, []))
    return peers
