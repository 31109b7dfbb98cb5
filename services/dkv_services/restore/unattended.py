"""Decides whether `dkv restore --if-empty`, which runs before every start of a node, should act.

An empty directory may be waiting for the restore, but it may also have been lost since.

So only the first member restores, and only if its deadline has not passed, no peer belongs to a
cluster, and no timeline may have newer writes. If it misses a peer that is down, the unanimous
first election still keeps the restored cluster from serving. Recording the restore in the
repository would take write access. A cluster that loses all volumes before the deadline, and before
any backup, therefore leaves no trace, and is restored again.
"""

import select
import socket
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from dkv._errors import ExitCode, FatalError, Misconfigured
from dkv._host.files import exists, inherited_descriptor
from dkv._ids import Address
from dkv._limits import INT_MAX
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.runtime.process.join_client import PeerCredentials, ask_peers
from dkv_actors.runtime.process.joining import JoinPendingError
from dkv_actors.runtime.storage.data_dir import DataDirectory, list_node_files
from dkv_actors.runtime.storage.errors import storage_errors
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.restore_marker import has_data
from dkv_actors.runtime.storage.start_checks import read_seed

MAX_RESTORE_AHEAD_HOURS = 24  # How far in the future the deadline `dkv restore --until` may be.


class UnattendedRestore(NamedTuple):
    """One run of `dkv restore --if-empty`.

    Attributes:
        name: The member's name.
        directory: Its data directory.
        until: The deadline, after which a forgotten command is harmless.
        options: The values of the options that select the state.
    """

    name: str
    directory: Path
    until: datetime
    options: tuple[str | int | None, ...]

    @property
    def fingerprint(self) -> bytes:
        """The start of the restore id, by which a later run recognises its own result."""
        text = repr((self.until.timestamp(), self.options))
        return blake2b(text.encode(), digest_size=8).digest()

    def find_skip_reason(self, initial_members: Sequence[str]) -> str:
        """Return why this member must not restore, as far as it can tell alone, or "".

        Raises:
            Misconfigured: The deadline is too distant, or another restore has left its data.
        """
        if self.name not in initial_members:
            return (
                f"{self.name} is not an initial member and will receive its data from the cluster"
            )
        if self.name != initial_members[0]:
            return f"only {initial_members[0]} restores; {self.name} gets its data from the cluster"
        if self._has_data():
            return f"{self.directory} already contains node data"
        remaining = self.until - datetime.now(UTC)
        if remaining > timedelta(hours=MAX_RESTORE_AHEAD_HOURS):
            raise Misconfigured(
                f"--until is more than {MAX_RESTORE_AHEAD_HOURS} hours in the future; choose an "
                "earlier time, or check the system clock"
            )
        return "" if remaining > timedelta(0) else self._describe_missed_deadline()

    def find_cluster(self, contacts: Sequence[Address], credentials: PeerCredentials | None) -> str:
        """Return a reason to skip if a peer belongs to a cluster, or "". See `ask_peers`."""
        advice = (
            f"If it has quorum, run `dkvctl member replace {self.name}`; otherwise see "
            "docs/operations/restore.md"
        )
        try:
            peers = ask_peers(contacts, credentials).peers
        except (JoinPendingError, FatalError) as error:
            if isinstance(error, FatalError) and error.exit_code is not ExitCode.JOIN_REJECTED:
                raise
            return f"a cluster still exists ({error}). {advice}"
        members = [peer.name for peer in peers if peer.is_member]
        return f"the cluster still exists on {', '.join(members)}. {advice}" if members else ""

    def wait_for_input(self, file: Path) -> str:
        """Wait until an input such as stdin is readable. Return a reason to skip, or ""."""
        # The path "-" stands for descriptor 0. An ordinary path gives None, and needs no waiting.
        fd = inherited_descriptor(file, 0)
        if fd is None:
            return ""
        timeout_s = max((self.until - datetime.now(UTC)).total_seconds(), 0)
        # On macOS, `poll` does not work on terminals.
        readable, _, _ = select.select([fd], [], [], timeout_s)
        return "" if readable else self._describe_missed_deadline()

    def _has_data(self) -> bool:
        with storage_errors(self.directory):
            if not list_node_files(self.directory):
                return False
        restore_id = b""
        # The node reports a directory that is locked or unreadable.
        with suppress(FatalError, SqliteLogStore.errors), closing(DataDirectory(self.directory)):
            if not has_data(self.directory):
                return False
            restore_id = _read_pending_restore_id(self.directory)
        if restore_id and not restore_id.startswith(self.fingerprint):
            raise Misconfigured(
                f"{self.directory} was restored with other options, and has never served clients; "
                "to use that state, go back to those options. To restore again, check that no "
                "other member has served clients either, and empty all data directories"
            )
        return True

    def _describe_missed_deadline(self) -> str:
        return (
            f"the restore deadline (--until {self.until.isoformat()}) has passed. If the cluster "
            f"still has quorum, run `dkvctl member replace {self.name}`. To restore the whole "
            "cluster, empty all data directories and set a new deadline"
        )


def _read_pending_restore_id(directory: Path) -> bytes:
    """Return the id of the directory's restore, or b"" unless it is still waiting to bootstrap."""
    if not exists(directory / "log.db"):
        return b""
    with closing(SqliteLogStore(directory / "log.db")) as log:
        hard_state = log.hard_state()
        if hard_state is None or hard_state.joining or hard_state.bootstrapped_index:
            return b""
        if any(entry.kind == EntryKind.BOOTSTRAPPED for entry in log.entries(1, INT_MAX)):
            return b""
        return read_seed(hard_state).restore_id


def resolve_all(address: Address) -> list[Address]:
    """Return an address for each IP address of a host, or the address itself if it has none yet."""
    try:
        results = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except socket.gaierror:
        return [address]
    return [Address(str(socket_address[0]), address.port) for *_, socket_address in results]
