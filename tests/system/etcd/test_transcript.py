"""The port gives the answers that were recorded from etcd (`questions.py`)."""

from pathlib import Path

import pytest

from tests.support.etcd.cluster import EtcdCluster
from tests.system.etcd.transcript import answers_of
from tests.system.etcd.real_etcd import real_etcd

RECORDED = Path(__file__).with_name("answers.txt").read_text()

# The one difference. A watch from the compacted revision tells the deletion at that revision, as
# etcd does from 3.4.36, 3.5.18 and 3.6 on.
_AFTER_IT = "watch_id=1 events={kv={key=b'w3'"
_WITH_IT = "watch_id=1 events={type=1 kv={key=b'w2' mod_revision=23}} events={kv={key=b'w3'"


def test_the_port_gives_the_recorded_answers(own: EtcdCluster) -> None:
    assert answers_of(own.address()) == RECORDED.replace(_AFTER_IT, _WITH_IT)


@pytest.mark.long
def test_the_recorded_answers_are_those_of_etcd(tmp_path: Path) -> None:
    with real_etcd(tmp_path / "etcd") as address:
        assert answers_of(address).replace(_WITH_IT, _AFTER_IT) == RECORDED
