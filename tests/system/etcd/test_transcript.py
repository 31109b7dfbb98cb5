"""The etcd port's responses match a transcript recorded from etcd (see `transcript.py`)."""

from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster
from tests.system.etcd.real_etcd import real_etcd
from tests.system.etcd.transcript import record_transcript

TRANSCRIPT = Path(__file__).with_name("transcript.txt").read_text()


def test_etcd_port_matches_transcript(fresh_node: Cluster) -> None:
    assert record_transcript(fresh_node.etcd.address()) == TRANSCRIPT


@pytest.mark.nightly
def test_real_etcd_matches_transcript(tmp_path: Path) -> None:
    with real_etcd(tmp_path / "etcd") as address:
        assert record_transcript(address) == TRANSCRIPT
