"""The first log entry and the initial hard state of a single-node cluster."""

from dkv._ids import ClusterSeed
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState
from dkv_actors.core.messages.entries import genesis

# A `ClusterSeed` determines the cluster id: the CA key, cluster token and initial members.
GENESIS = genesis(ClusterSeed(b"", "", ("n1",)))
HARD_STATE = HardState(
    format=DIRECTORY_FORMAT,
    name="n1",
    disk_id=7,  # Identifies the data directory.
    joining=False,  # The node is an initial member.
    genesis=GENESIS.payload,
    genesis_checksum=GENESIS.checksum,
)
