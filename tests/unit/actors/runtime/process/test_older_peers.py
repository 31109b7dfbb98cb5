"""Tests that a starting node does not take the peers of an older release into account."""

from typing import Any

import pytest
from msgspec.structs import asdict

from dkv._ids import Address, ClusterSeed
from dkv_actors.core.cluster.discovery import NodeInfo, Stage
from dkv_actors.runtime.process import join_client
from dkv_actors.runtime.process.joining import Answers

PEER = NodeInfo("n1", Stage.BOOTSTRAPPED, ClusterSeed(b"", "", ("n1",), b""))


def discover(join_info: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Answers:
    """Ask one peer, which gives this answer."""
    monkeypatch.setattr(join_client, "_request", lambda *_: join_info)
    return join_client.ask_peers([Address("host", 3000)], None)


def test_peer_of_this_release_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    assert discover(asdict(PEER.to_result()), monkeypatch) == ([PEER], [])


def test_peer_of_an_older_release_is_only_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    join_info = asdict(PEER.to_result())
    del join_info["feature_level"]
    peers, [error] = discover(join_info, monkeypatch)
    assert peers == []
    assert "n1 runs an older release" in error
