"""The tests of a module share one node, so that any resources leaked by their floods add up.

The victim is an ordinary user who holds a lock, and must make progress during a flood.
"""

from collections.abc import Iterator

import pytest

from dkv_actors.net.descriptors import raise_open_file_limit
from tests.system.isolation.harness import (
    ATTACKER,
    ATTACKER_PREFIX,
    RENEWAL_TIMEOUT_S,
    VICTIM,
    VICTIM_PREFIX,
    SharedNode,
    Victim,
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedNode]:
    raise_open_file_limit()
    cluster = SharedNode(tmp_path_factory.mktemp("isolation"))
    with cluster:
        cluster.serve()
        cluster.add_user(ATTACKER, ATTACKER_PREFIX)
        cluster.add_user(VICTIM, VICTIM_PREFIX)
        yield cluster


@pytest.fixture
def victim(node: SharedNode) -> Iterator[Victim]:
    with node.client(principal=VICTIM, timeout=RENEWAL_TIMEOUT_S) as kv:
        user = Victim(kv)
        with user.lock:
            yield user
