"""One node for all floods of a module, so that what they leave behind adds up."""

from collections.abc import Iterator

import pytest

from dkv_actors.net.descriptors import raise_limit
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
    raise_limit()
    shared = SharedNode(tmp_path_factory.mktemp("isolation"))
    with shared:
        shared.serve()
        shared.add_user(ATTACKER, ATTACKER_PREFIX)
        shared.add_user(VICTIM, VICTIM_PREFIX)
        yield shared


@pytest.fixture
def victim(node: SharedNode) -> Iterator[Victim]:
    with node.client(principal=VICTIM, timeout=RENEWAL_TIMEOUT_S) as kv:
        user = Victim(kv)
        with user.lock:
            yield user
