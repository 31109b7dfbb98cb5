"""The version and the feature level of this release.

A feature level is a numbered set of features, like etcd's cluster version.

Feature levels make rolling upgrades safe. The cluster's level is part of the Raft configuration.
The leader raises it once every member supports the next level and none caps it with
--feature-level-max. Anything that an older node could not read, or would apply differently, may
only be used from the new level on. That includes a node's own files, because the operator may
still downgrade. Appending fields to a message does not require a new level.

Level 1:
    The level of every log before BOOTSTRAPPED, the entry that completes the cluster's bootstrap.
Level 2 (no longer supported on its own):
    Transactions, leases, watches and history.
Level 3 (0.4.0):
    * BOOTSTRAPPED contains a random nonce that becomes part of the cluster id.
    * Session ids skip ahead at a leader's first entry, so that no id is issued twice even if the
      members' disks are rolled back to older copies and forget the latest sessions.
    * Leases are limited per principal, and only its owner may use a lease.
    * Permission grants, certificate revocations and user accounts. Requests record their caller.
    * The operations `withdraw` (cancel a watch) and `begin` (move an empty store to revision 1).
Level 4 (0.5.0):
    * The peer message `WatchHint`, with which followers tell the leader what is watched, and the
      argument `lazy` of `watch`.
    * Keys for signing auth tokens. A request with a superseded password is denied.
    * The operation `lock_queue`, which finds a lock's holder and a waiter's predecessor.
    * A restored cluster skips ahead to a revision that is derived from its bootstrap time.
      Transactions and compaction take the skipped revisions into account.
    * Admins can revoke certificates and open sessions even when the maximum number of either has
      been reached. They can also undo a revocation.
    * Limits on the responses that a user's sessions cache.
    * The argument `credit` of `watch`, with which a node pushes several responses to one request.
    * Lease ids of 63 bits, and leases without an owner.
    * Deeper and larger transactions.
    * The arguments `since` and `access_tag` of `snapshot`, which read an incremental backup.

A released level never changes. `tests/storage/golden` contains files written at each such level.
"""

from typing import NamedTuple

from dkv import __version__

BOOTSTRAP_LEVEL = 1  # The cluster is not bootstrapped yet, or its level is unknown.
TXN_LEVEL = 2
FEATURE_LEVEL_3 = 3
FEATURE_LEVEL_4 = 4
MIN_SUPPORTED_LEVEL = FEATURE_LEVEL_3  # Entries written below this level cannot be replayed.


class Release(NamedTuple):
    """A dkv version and the highest feature level that it supports."""

    level: int
    version: str


CURRENT_RELEASE = Release(FEATURE_LEVEL_4, __version__)
