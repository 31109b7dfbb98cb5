"""The version of this dkv, for people, and its feature level: what it can read and apply.

    level   new in it: kinds of entries, commands and formats that older nodes cannot read
    1       every log until OPENED, that is, until the cluster is bootstrapped
    2       transactions, leases, watches and history; no cluster may run below level 3
    3       0.4.0: the nonce in OPENED; session ids skip at a leader's first entry;
            a name's share of leases; the operation `withdraw`; grants, revocations and the
            caller in a request; only its owner uses a lease; users; the operation `begin`
    4       0.5.0, open until that release:
            token keys; a request with a superseded password is denied;
            a restored cluster takes its revision from the time in OPENED; transactions and
            compaction respect the revisions that it skipped;
            reserved revocations, `access_unrevoke`, and priority for sessions of admins;
            a bound on the responses that one user's sessions remember;
            a bound on the keys that one request deletes

A level that was released never changes: `tests/storage/golden` has what it wrote.

The configuration holds the cluster's level (`dkv.raft.configuration`); its leader raises
the level when the software of all members knows it and none holds it back
(`dkv.raft.membership_rules`). Anything that a node of the previous level cannot read, or would
apply differently, may be used only from that level on. That includes a node's own files, because
its operator may go back. A letter that gets new fields at its end needs no new level.
"""

from typing import NamedTuple

from dkv import __version__

BOOTSTRAP_LEVEL = 1  # the cluster is not bootstrapped yet, or its level is not known
TXN_LEVEL = 2
FEATURE_LEVEL_3 = 3
FEATURE_LEVEL_4 = 4
MIN_SUPPORTED_LEVEL = FEATURE_LEVEL_3  # entries of a cluster below this level cannot be replayed


class Release(NamedTuple):
    """A feature level and the version that has it."""

    level: int
    version: str


CURRENT_RELEASE = Release(FEATURE_LEVEL_4, __version__)
