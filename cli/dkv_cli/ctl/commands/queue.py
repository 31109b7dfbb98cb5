"""`dkvctl queue`: inspect and operate work queues."""

from pathlib import Path
from typing import Any

import click

from dkv._errors import before_write
from dkv._text.advice import format_command, quote_argument
from dkv._text.escaping import escape
from dkv.recipes import QueueNotFound, QueueStatus, WorkQueue
from dkv.recipes._base import to_bytes, to_text
from dkv.recipes._work_queue import DEFAULT_LIMIT, DEFAULT_MAX_AGE_S, DEFAULT_MAX_DURATION_S
from dkv_cli.ctl.argument_parsing import NegativeNumberCommand
from dkv_cli.ctl.commands.keys import check_value_size, read_value
from dkv_cli.ctl.commands.queue_work import work
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.ctl.pauses import duration_option, print_paused, print_resumed
from dkv_cli.ctl.queue_output import (
    print_health,
    print_job,
    print_jobs,
    print_report,
    print_statuses,
)
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES, COUNT, DURATION, DURATION_OR_OFF, FILE, KEY
from dkv_cli.prompts import confirm
from dkv_cli.time_types import ABSOLUTE_TIME
from dkv_services.formatting.text import format_count

_name_argument = click.argument("name", type=KEY)
_ids_argument = click.argument("ids", metavar="[ID]...", type=KEY, nargs=-1)
_dead_letter_queue_option = click.option(
    "--dead-letter-queue",
    type=KEY,
    metavar="NAME",
    help="Also look in this dead-letter queue. This is needed only for a custom one that the "
    "queue's workers have not recorded.",
)

max_age_option = click.option(
    "--max-age",
    type=DURATION,
    default=f"{DEFAULT_MAX_AGE_S / 60:g}m",
    show_default=True,
    metavar="DURATION",
    help="How long a job may wait for a worker.",
)


@click.group(cls=CtlGroup)
def queue() -> None:
    """Inspect and operate work queues.

    These are the queues of Python's WorkQueue. `status`, `list`, `get` and `check` need only read
    access.
    """


queue.add_command(work)


@queue.command(name="status")
@click.argument("prefix", type=BYTES, default="")
@click.pass_obj
def queue_status(global_options: GlobalOptions, prefix: bytes) -> None:
    """Count the jobs of the queue PREFIX, and of all queues under it.

    Without PREFIX, this searches all keys. A delayed job counts as waiting from its due time on.
    FAILING counts those of the waiting, running and delayed jobs that have an error on record.
    OLDEST is how long the first waiting job has waited, and LONGEST how long the first running job
    has run.

    \b
    Examples:
      dkvctl queue status emails
      dkvctl queue status shop/
    """
    with global_options.client() as client:
        statuses = WorkQueue.find(client, prefix)
        if not statuses and prefix and not prefix.endswith(b"/"):
            statuses = [WorkQueue(client, prefix).status()]
    print_statuses(global_options.output_format, statuses)
    if statuses:
        _note_if_missing(statuses[0])
    else:
        print_note("found no queue that has jobs or workers")


@queue.command(name="list")
@_name_argument
@click.option("--running", is_flag=True, help="List only the jobs that workers hold.")
@click.option("--waiting", is_flag=True, help="List only the jobs that wait for a worker.")
@click.option("--delayed", is_flag=True, help="List only the jobs that are not yet due.")
@click.option("--failing", is_flag=True, help="List only the jobs that have an error on record.")
@click.option("--dead", is_flag=True, help="List the dead letters instead, newest first.")
@click.option(
    "--limit",
    type=COUNT,
    default=DEFAULT_LIMIT,
    show_default=True,
    metavar="N",
    help="List at most N jobs.",
)
@click.option("--values", is_flag=True, help="Show the jobs' values, which may hold secrets.")
@_dead_letter_queue_option
@click.pass_obj
def list_jobs(
    global_options: GlobalOptions,
    /,
    name: bytes,
    limit: int,
    values: bool,
    dead_letter_queue: bytes | None,
    **flags: bool,
) -> None:
    """List the running, waiting and delayed jobs of the queue NAME.

    ATTEMPTS counts those that have failed. TIME is when the job has started, has begun to wait, is
    due, or has become a dead letter. DURATION is how long it has run. HOST is where it runs, or
    else where it has last failed, with ERROR at LOCATION.

    \b
    Examples:
      dkvctl queue list emails
      dkvctl queue list emails --dead --values
    """
    states: list[Any] = [state for state, is_set in flags.items() if is_set]
    if len(states) > 1:
        raise click.UsageError(
            "specify only one of --running, --waiting, --delayed, --failing and --dead"
        )
    with global_options.client() as client:
        work_queue = WorkQueue(client, name, dead_letter_queue=dead_letter_queue)
        jobs = work_queue.list(states[0] if states else None, limit=limit + 1, values=values)
        print_jobs(global_options.output_format, jobs[:limit], dead=flags["dead"], values=values)
        if len(jobs) > limit:
            shown = format_count(limit, "dead letter" if flags["dead"] else "job")
            print_note(f"the list ends after {shown}; raise --limit for more")
        elif not jobs:
            _note_if_missing(work_queue.status())


@queue.command(name="get")
@_name_argument
@click.argument("job_id", metavar="ID", type=KEY)
@click.option("--values", is_flag=True, help="Show the job's value, which may hold secrets.")
@_dead_letter_queue_option
@click.pass_obj
def get_job(
    global_options: GlobalOptions,
    name: bytes,
    job_id: bytes,
    values: bool,
    dead_letter_queue: bytes | None,
) -> None:
    """Show one job of the queue NAME, or its dead letter.

    The fields are those of `list`. Exits with code 3 if there is no such job, as when it has
    finished or was cancelled.

    \b
    Example:
      dkvctl queue get emails 000000000000002a-000-5f1c09b2e7d4
    """
    with global_options.client() as client:
        work_queue = WorkQueue(client, name, dead_letter_queue=dead_letter_queue)
        job = work_queue.get(to_text(job_id), values=values)
        if job is None:
            _note_if_missing(work_queue.status())
            command = format_command("queue list", quote_argument(name, "NAME"))
            raise CommandError(
                f'queue "{escape(name)}" has no job {escape(job_id)}, which may have finished or '
                f"been cancelled; see `{command}`",
                Exit.NOT_FOUND,
            )
    print_job(global_options.output_format, job, values=values)


@queue.command(name="put", cls=NegativeNumberCommand)
@_name_argument
@click.argument("value", type=BYTES, required=False)
@click.option("--file", "path", type=FILE, help="Read the value from this file.")
@click.option("--delay", type=DURATION, metavar="DURATION", help="Delay the job, such as by 1h.")
@click.option(
    "--at",
    type=ABSOLUTE_TIME,
    metavar="TIME",
    help="Delay the job until this time, such as 2026-11-24T09:30:00Z.",
)
@click.option(
    "--unique",
    type=KEY,
    metavar="TEXT",
    help="While a job with this unique name is waiting, delayed or running, add nothing, and print "
    "that job's id.",
)
@click.option(
    "--again",
    is_flag=True,
    help="If the job with that unique name is running, let it run once more afterwards.",
)
@click.pass_obj
def put_job(
    global_options: GlobalOptions,
    /,
    name: bytes,
    value: bytes | None,
    path: Path | None,
    **options: Any,
) -> None:
    """Add a job to the queue NAME, and print its id.

    If VALUE is -, it is read verbatim from standard input.

    \b
    Examples:
      dkvctl queue put emails ada@example.com
      dkvctl queue put emails --file mail.json --delay 1h --unique welcome/17
    """
    if options["delay"] is not None and options["at"] is not None:
        raise click.UsageError("--delay cannot be used with --at")
    if options["again"] and options["unique"] is None:
        raise click.UsageError("--again requires --unique")
    data = read_value(value, path)
    with global_options.client() as client:
        check_value_size(client, data)
        job_id = WorkQueue(client, name).put(data, **options)
    is_added = options["unique"] is None or job_id.added
    if not is_added:
        then = "; if it is running, it runs once more" if options["again"] else ""
        print_note(f"added nothing, because this job has the unique name{then}")
    record = {"name": name, "id": str(job_id), "added": is_added}
    print_result(global_options.output_format, record, escape(job_id))


@queue.command()
@_name_argument
@_ids_argument
@click.option("--all", "is_all", is_flag=True, help="Retry all of the queue's dead letters.")
@_dead_letter_queue_option
@click.pass_obj
def retry(
    global_options: GlobalOptions,
    name: bytes,
    ids: tuple[bytes, ...],
    is_all: bool,
    dead_letter_queue: bytes | None,
) -> None:
    """Move dead letters to the back of the queue NAME.

    Each keeps its id, and gets all its attempts again. One that is claimed stays, and so does a
    unique job whose name another job has. The command then exits with code 4, or with 3 if it finds
    none of the ids.

    \b
    Example:
      dkvctl queue retry emails --all
    """
    _check_selection(ids, is_all)
    with global_options.client() as client:
        work_queue = WorkQueue(client, name, dead_letter_queue=dead_letter_queue)
        report = work_queue.retry(*map(to_text, ids), all=is_all)
        if not report.count:
            _note_if_missing(work_queue.status())
    print_report(global_options.output_format, report, name, "retried", "dead letter")


@queue.command()
@_name_argument
@_ids_argument
@click.option("--running", is_flag=True, help="Remove even the jobs that workers hold.")
@click.option("--dead", is_flag=True, help="Delete dead letters instead.")
@click.option(
    "--all",
    "is_all",
    is_flag=True,
    help="With --dead, delete all of the queue's dead letters, after asking for confirmation.",
)
@click.option("--yes", is_flag=True, help="With --all, skip the confirmation prompt.")
@_dead_letter_queue_option
@click.pass_obj
def cancel(
    global_options: GlobalOptions,
    name: bytes,
    ids: tuple[bytes, ...],
    running: bool,
    dead: bool,
    is_all: bool,
    yes: bool,
    dead_letter_queue: bytes | None,
) -> None:
    """Remove jobs from the queue NAME.

    A job that is reported as cancelled never starts again. Without --running, one that a worker
    holds stays. The command then exits with code 4, or with 3 if it finds none of the ids.

    With --running, the job's worker notices within its TTL. It then kills the job's process,
    cancels its task, or sets `job.lost` for its thread. The work may be half done.

    \b
    Examples:
      dkvctl queue cancel emails 000000000000002a-000-5f1c09b2e7d4
      dkvctl queue cancel emails --dead --all
    """
    if is_all and not dead:
        raise click.UsageError("--all selects only dead letters; add --dead")
    if not ids and not dead:
        raise click.UsageError("specify the ids of jobs, which `dkvctl queue list` shows")
    _check_selection(ids, is_all)
    with global_options.client() as client:
        work_queue = WorkQueue(client, name, dead_letter_queue=dead_letter_queue)
        counted = {}
        if is_all and not yes:
            with before_write():
                status = work_queue.status()
            # Letters that arrive from now on have not been confirmed.
            counted["until_revision"] = status.store_revision
            if status.dead:
                action = f'Delete {format_count(status.dead, "dead letter")} of "{escape(name)}"'
                confirm(action, global_options.describe_cluster(), "nothing was deleted")
        report = work_queue.cancel_many(
            *map(to_text, ids), dead=dead, running=running, all=is_all, **counted
        )
        if not report.count:
            _note_if_missing(work_queue.status())
    words = ("deleted", "dead letter") if dead else ("cancelled", "job")
    print_report(
        global_options.output_format,
        report,
        name,
        *words,
        cancel_options="--dead --running" if dead else "--running",
    )


@queue.command(name="pause")
@_name_argument
@duration_option
@click.option(
    "--allow-missing", is_flag=True, help="Pause even a queue that has neither jobs nor workers."
)
@click.pass_obj
def pause_queue(
    global_options: GlobalOptions, name: bytes, duration: float | None, allow_missing: bool
) -> None:
    """Let no worker take a job from the queue NAME.

    Running jobs continue, and jobs can still be added. Pausing a paused queue replaces the end of
    its pause. `dkvctl queue check` fails during a pause without an end.

    \b
    Example:
      dkvctl queue pause emails --for 30m
    """
    try:
        with global_options.client() as client:
            pause = WorkQueue(client, name).pause(duration, allow_missing=allow_missing)
    except QueueNotFound as error:
        raise CommandError(f"{error}, or add --allow-missing", Exit.NOT_FOUND) from None
    print_paused(global_options.output_format, name, pause)


@queue.command()
@_name_argument
@click.pass_obj
def resume(global_options: GlobalOptions, name: bytes) -> None:
    """End the pause of the queue NAME, if it has one.

    \b
    Example:
      dkvctl queue resume emails
    """
    with global_options.client() as client:
        work_queue = WorkQueue(client, name)
        if not (was_paused := work_queue.resume()):
            _note_if_missing(work_queue.status())
    print_resumed(global_options.output_format, name, was_paused=was_paused)


@queue.command()
@click.argument("names", metavar="NAME...", type=KEY, nargs=-1, required=True)
@max_age_option
@click.option(
    "--max-duration",
    type=DURATION_OR_OFF,
    default=f"{DEFAULT_MAX_DURATION_S / 3_600:g}h",
    show_default=True,
    metavar="DURATION",
    help="How long a job may run, or `off` for no limit.",
)
@click.option(
    "--allow-missing", is_flag=True, help="Accept a queue that has neither jobs nor workers."
)
@click.pass_obj
def check(global_options: GlobalOptions, /, names: tuple[bytes, ...], **options: Any) -> None:
    """Check that the named queues are healthy, for monitoring.

    Exits with code 8, and says why, if a queue has dead letters, a job that has run for longer than
    --max-duration or waited for longer than --max-age, or a pause without an end. No job is old
    during a pause, nor for --max-age after it. A queue that has neither jobs nor workers fails too,
    as its name may be misspelled, and so does one whose dead letters you may not read, or whose
    workers cannot write them.

    \b
    Example:
      dkvctl queue check emails reports --max-age 5m
    """
    with global_options.client() as client:
        results = [WorkQueue(client, name).check(**options) for name in names]
    print_health(global_options.output_format, results)


def _check_selection(ids: tuple[bytes, ...], is_all: bool) -> None:
    if bool(ids) == is_all:
        raise click.UsageError("specify either ids, which `dkvctl queue list` shows, or --all")


def _note_if_missing(status: QueueStatus) -> None:
    if not status.exists:
        name = escape(to_bytes(status.name))
        print_note(f'queue "{name}" has neither jobs nor workers; is the name right?')
