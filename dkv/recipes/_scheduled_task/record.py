"""Read and write the record that a task's replicas share. Every write is a compare-and-swap."""

from typing import NamedTuple

from dkv._errors import before_write
from dkv._schedule_record import Attempt, Record, encode_record, parse_record
from dkv.client import AsyncClient, Code, Compare, Do, If, Invalid
from dkv.recipes._base import to_text

# The names of a task's locks, below `NAME/`.
RUN_LOCK = b".running"
START_LOCK = b".starting"


class StoredRecord(NamedTuple):
    """The result of a read. If the key does not exist, it has no record and `mod_revision` 0."""

    record: Record | None
    mod_revision: int
    store_revision: int


class RecordStore:
    """Reads and writes the record at `key` through the client `kv`."""

    def __init__(self, kv: AsyncClient, key: bytes) -> None:
        self._kv = kv
        self._key = key

    async def read(self) -> StoredRecord:
        """Read the record. Raise `Invalid` if the key holds anything else."""
        with before_write():
            outcome = await self._kv.txn(then=[Do.get(self._key)], consistency="linearizable")
        (item,) = outcome.results
        if item is None:
            return StoredRecord(None, 0, outcome.store_revision)
        if (record := parse_record(item.value)) is None:
            raise Invalid(
                Code.BAD_REQUEST,
                f"key {to_text(self._key)!r} is damaged, or is not the record of a scheduled task; "
                "put back a value from `dkvctl history`, delete the key, or choose another name",
            )
        return StoredRecord(record, item.mod_revision, outcome.store_revision)

    async def write(self, record: Record, stored: StoredRecord, *conditions: Compare) -> bool:
        """Replace what was read, and return False if it has changed or a condition is false."""
        is_unchanged = If.mod_revision(self._key) == stored.mod_revision
        put = Do.put(self._key, encode_record(record))
        return bool(await self._kv.txn([is_unchanged, *conditions], [put]))

    async def finish(self, attempt: Attempt, before_claim: StoredRecord) -> None:
        """Store an attempt's outcome, if the record names that attempt. This needs no lock."""
        while (record := (stored := await self.read()).record) is not None:
            if record.last_run == attempt:
                return
            if record.last_run and record.last_run.has_same_claim(attempt):
                record = record.with_outcome(attempt)
            elif stored.mod_revision != before_claim.mod_revision:
                return
            # If the claim is still on its way, writing the same record again makes it fail.
            if await self.write(record, stored):
                return
