"""The progress and the summary that `dkv restore`, `dkv recover` and `dkv local` print."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from dkv._host.clock import now_ms
from dkv._limits import DEFAULT_VALUE_BYTES
from dkv._unix_time import format_timestamp_ms
from dkv_actors.core.kv.access import unpack_access
from dkv_actors.core.kv.revision_gaps import LONG_REVISION, clock_revision
from dkv_cli.output import print_note
from dkv_cli.progress import ProgressBar
from dkv_services.backup.file_format import BackupSummary
from dkv_services.formatting.text import format_count, format_size
from dkv_services.restore.member import RestoreResult, recommend_quota_mib
from dkv_services.restore.source import Reporter, RestoreSource


@contextmanager
def show_progress() -> Iterator[Reporter]:
    """Show the warnings and the progress of a restore on standard error."""
    with ProgressBar() as bar:
        yield Reporter(warn=lambda message: bar.note(f"warning: {message}"), progress=bar.show)


def print_result(
    result: RestoreResult,
    source: RestoreSource,
    name: str,
    directory: Path,
    quota: int,
    *,
    is_reset: bool = False,
) -> None:
    """Print what has been restored for the member `name`, which has `quota`.

    `is_reset` says that the access rules come from --reset-access instead of the backup.
    """
    backup = result.backup
    summary = backup.summary
    for warning in summary.warnings:
        print_note(f"warning: {warning}")
    keys = format_count(summary.keys, "key")
    click.echo(f"Restored {name} in {directory}: {keys}, revision {summary.header.revision}")
    if point := backup.point:
        click.echo(
            f"point       {format_timestamp_ms(point.time_ms)}, revision {point.plan.revision}"
        )
        click.echo(f"timeline    {backup.timeline}")
    elif backup.url != source.url:
        click.echo(f"snapshot    {backup.url}")
    if summary.orphans:  # Orphans are keys whose lease no longer exists.
        keys = format_count(len(summary.orphans), "key")
        click.echo(
            f"orphans     {keys} will be deleted (attached to a lease that no longer exists)"
        )
    _print_access(result, is_reset=is_reset)
    if summary.largest_value_bytes > DEFAULT_VALUE_BYTES:
        print_note(
            f"warning: the backup contains a value of {summary.largest_value_bytes} bytes, which "
            "exceeds the default size limit. Clients can read it, but to let them write such "
            f"values, start every node with --value-bytes-max {summary.largest_value_bytes} or more"
        )
    if 0 < quota <= summary.live_bytes:
        size = f"{recommend_quota_mib(summary)}MiB"
        print_note(
            f"warning: the restored data ({format_size(summary.live_bytes)}) exceeds the storage "
            f"quota ({format_size(quota)}), so clients cannot add any. Start every node with "
            f"--quota {size} (DKV_QUOTA={size}; in the Helm chart, env.DKV_QUOTA), and check that "
            "it has enough memory (docs/operations/tuning.md)"
        )
    _print_revisions(summary)


def _print_revisions(summary: BackupSummary) -> None:
    if summary.highest_revision >= LONG_REVISION:
        print_note(
            f"warning: revisions have already reached {summary.highest_revision}, and Lua clients "
            "such as APISIX keep only 14 digits. If you have such clients, copy the keys to a new "
            "cluster with `dkvctl export FILE` and `dkvctl import FILE`, and restart all clients"
        )
    if summary.is_final:
        click.echo("revisions   will continue without a jump (--keep-revision)")
        return
    click.echo("revisions   will jump forward on first start, based on the leader's clock")
    # The old cluster may have issued revisions after the backup. To avoid reusing them, the new
    # cluster jumps to a revision computed from the time. Warn if this clock is unusable for that.
    if clock_revision(summary.highest_revision, now_ms()) is None:
        print_note(
            "warning: cannot derive new revisions from the system clock, as a restore normally "
            "does. Either the clock is wrong, or an earlier restore already advanced the revision "
            "too far. New revisions and fencing tokens will be higher than the restored ones, "
            "but clients may have seen even higher ones since then. Check the clocks "
            "on all members before you start the cluster"
        )


def _print_access(result: RestoreResult, *, is_reset: bool) -> None:
    access = unpack_access(result.backup.summary.header.access)
    users = format_count(len(access.users), "user")
    roles = format_count(len(access.roles), "role")
    revocations = format_count(len(access.revoked), "revocation")
    if is_reset:
        advice = " (reset); recreate your users and roles once the cluster runs"
    elif result.backup.point:
        advice = "; reapply any revocations made after the backup's last upload"
    else:
        advice = "; reapply any revocations made since the backup"
    click.echo(f"access      {users}, {roles}, {revocations}{advice}")
    if any(user.password for user in access.users.values()):
        click.echo(
            "passwords   still work, even with a new CA; if an intruder had access, use `dkv "
            "restore --reset-access`"
        )
    if access.auth_enabled and not result.seed.trust_domain:
        print_note(
            "warning: the backup has authentication enabled, but a node with --insecure cannot "
            "authenticate users; restore with --certs to enforce their permissions"
        )
