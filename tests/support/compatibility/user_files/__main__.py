"""Records the parts that are named, or else all, each in a temporary directory."""

import sys
import tempfile
from contextlib import chdir
from pathlib import Path

from tests.support.compatibility.user_files import (
    credentials,
    django_tasks,
    holders,
    queues,
    schedules,
    workers,
)

PARTS = {
    "credentials": credentials.record_credentials,
    "rotation": credentials.record_rotation,
    "queue": queues.record_queue,
    "queue_options": queues.record_queue_options,
    "import": queues.record_import,
    "refusal": queues.record_refusal,
    "stuck_job": queues.record_stuck_job,
    "failures": workers.record_failures,
    "rerun": workers.record_rerun,
    "process_worker": workers.record_process_worker,
    "django_tasks": django_tasks.record_django_tasks,
    "schedules": schedules.record_schedules,
    "schedule_controls": schedules.record_schedule_controls,
    "schedule_work": schedules.record_schedule_work,
    "beat": schedules.record_beat,
    "holders": holders.record_holders,
}

if __name__ == "__main__":
    directory = Path(sys.argv[1]).absolute()
    for part in sys.argv[2:] or PARTS:
        with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
            PARTS[part](directory)
