"""The read of `scheduled_jobs.read_job`, as an operation that can share a request with others."""

from dkv import lowlevel
from dkv._schedule_record import parse_record
from dkv.client import Do, Outcome
from dkv.recipes._base import name_prefix
from dkv.recipes._scheduled_task.keys import PAUSES, RUN_LOCK
from dkv_services.admin.scheduled_jobs import JobStatus, _build_status, _find_locks, _find_pauses

DEFAULT_MAX_OVERDUE_S = 300.0


def build_job_read(name: bytes) -> Do:
    """Return an operation whose result is the status of the job called `name`."""
    prefix = name_prefix(name)
    key = prefix[:-1]

    def parse(outcome: Outcome) -> JobStatus:
        item, locks, pauses = outcome.results
        if item is None:
            return JobStatus(key, "missing")
        if (record := parse_record(item.value)) is None:
            return JobStatus(key, "damaged")
        return _build_status(key, record, _find_locks(locks.items), _find_pauses(pauses.items))

    listings = [Do.list(prefix + part, full=True) for part in (RUN_LOCK + b"/", PAUSES)]
    return lowlevel.map_result(Do.txn(then=[Do.get(key), *listings]), parse)
