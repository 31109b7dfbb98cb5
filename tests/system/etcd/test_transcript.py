"""The etcd port's responses match a transcript recorded from etcd (see `transcript.py`).

A node's etcd port is the child process that serves etcd's API.
"""

from pathlib import Path

import pytest

from tests.support.etcd.cluster import EtcdCluster
from tests.system.etcd.real_etcd import real_etcd
from tests.system.etcd.transcript import record_transcript

TRANSCRIPT = Path(__file__).with_name("transcript.txt").read_text()

# The only expected difference: a watch that starts at the compacted revision reports a deletion at
# that revision. etcd does so too since 3.4.36, 3.5.18 and 3.6.
_WITHOUT_DELETION = "watch_id=1 events={kv={key=b'w3'"
_WITH_DELETION = "watch_id=1 events={type=1 kv={key=b'w2' mod_revision=23}} events={kv={key=b'w3'"


def test_etcd_port_matches_transcript(fresh_node: EtcdCluster) -> None:
    assert record_transcript(fresh_node.address()) == TRANSCRIPT.replace(
        _WITHOUT_DELETION, _WITH_DELETION
    )


@pytest.mark.long
def test_real_etcd_matches_transcript(tmp_path: Path) -> None:
    with real_etcd(tmp_path / "etcd") as address:
        assert record_transcript(address).replace(_WITH_DELETION, _WITHOUT_DELETION) == TRANSCRIPT
