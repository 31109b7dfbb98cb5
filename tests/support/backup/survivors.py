"""Data directories with made-up logs, from which `dkv recover` can choose."""

from pathlib import Path
from typing import NamedTuple

from dkv._ids import ClusterSeed
from dkv._packing import pack
from dkv._protocol.schema import RawOp
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.state import State
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState, Watermark
from dkv_actors.core.messages.entries import (
    Entry,
    EntryKind,
    create_entry,
    genesis,
    pack_bootstrapped,
)
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, pack_batch, pack_request
from dkv_actors.runtime.storage import start_checks
from dkv_actors.runtime.storage.data_dir import DataDirectory

LIMITS = StateLimits()
SEED = ClusterSeed(b"", "token", ("n1", "n2", "n3"))


class Log(NamedTuple):
    """The content of a test log, after its genesis entry.

    Attributes:
        terms: The term of each entry. Each entry puts a new key. The special value 0 instead adds
            an entry that deletes the first key, and has the same term as the entry before it.
        committed: The last index that is known to be committed.
        applied: The last applied index.
        token: The initial cluster token.
        nonce: If set, the puts are followed by the BOOTSTRAPPED entry, with this random value. It
            distinguishes clusters that were created with the same settings.
        admin_ops: Operations for a final entry.
    """

    terms: tuple[int, ...]
    committed: int
    applied: int
    token: str = "token"
    nonce: bytes = b""
    admin_ops: tuple[RawOp, ...] = ()

    def entries(self) -> list[Entry]:
        entries = [genesis(SEED._replace(token=self.token))]
        for number, term in enumerate(self.terms, 2):
            op = ("put", b"k%d" % number, b"%d" % term) if term else ("delete", b"k2")
            payload = pack_batch("n1", 1, 1, (pack_request("", 0, 0, 0, (op,)),))
            entries.append(
                create_entry(
                    entries[-1].checksum,
                    index=number,
                    term=term or entries[-1].term,
                    kind=EntryKind.COMMANDS,
                    cluster_time_ms=number,
                    timestamp_ms=1_000 + number,
                    payload=payload,
                )
            )
        if self.nonce:
            entries.append(
                create_entry(
                    entries[-1].checksum,
                    index=len(entries) + 1,
                    term=entries[-1].term,
                    kind=EntryKind.BOOTSTRAPPED,
                    cluster_time_ms=9,
                    timestamp_ms=9,
                    payload=pack_bootstrapped(CURRENT_RELEASE.level, self.nonce),
                )
            )
        if self.admin_ops:
            request = pack(("admin", 0, 0, 0, 0, self.admin_ops, TRUSTED_CALLER.credentials))
            payload = pack_batch("n1", 1, 1, (request,))
            entries.append(
                create_entry(
                    entries[-1].checksum,
                    index=len(entries) + 1,
                    term=entries[-1].term,
                    kind=EntryKind.COMMANDS,
                    cluster_time_ms=9,
                    timestamp_ms=9,
                    payload=payload,
                )
            )
        return entries


SHORT_LOG = Log((1, 1, 1), committed=3, applied=3)
LONG_LOG = Log((1, 1, 1, 2, 0), committed=3, applied=2)
STALE_LOG = Log((1, 1, 1, 1, 1, 1, 1), committed=4, applied=4)  # Longer, but in an older term.


def create_directory(directory: Path, log: Log) -> Path:
    data_directory = DataDirectory(directory, create_parents=True)
    log_store = data_directory.log_store()
    watermark_store = data_directory.watermark_store()
    state_store = data_directory.state_store(7)
    entries = log.entries()
    genesis_entry = entries[0]
    hard_state = HardState(
        DIRECTORY_FORMAT,
        directory.name,
        7,
        False,
        genesis_entry.payload,
        genesis_entry.checksum,
        term=9,
    )
    start_checks.create(log_store, watermark_store, hard_state, genesis_entry)
    log_store.replace(0, entries[1:])
    log_store.commit()
    last_committed = entries[log.committed - 1]
    watermark_store.write(
        Watermark(last_committed.index, last_committed.term, last_committed.checksum, 9, 0)
    )
    state = State(state_store, LIMITS)
    for entry in entries[: log.applied]:
        Applier(state).apply(entry)
    state.commit()
    for resource in (log_store, watermark_store, state_store, data_directory):
        resource.close()
    return directory
