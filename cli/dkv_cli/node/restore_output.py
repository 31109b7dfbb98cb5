"""The progress and the summary that `dkv restore`, `dkv recover` and `dkv local` print."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from dkv._host.clock import now_ms
from dkv._host.text import printable
from dkv._limits import DEFAULT_VALUE_BYTES
from dkv_actors.core.kv.access import ADMIN, Access, format_range, unpack_access
from dkv_actors.core.kv.revision_gaps import LONG_REVISION, clock_revision
from dkv_cli.output import print_note
from dkv_cli.progress import ProgressBar
from dkv_services.backup.file_format import BackupSummary
from dkv_services.backup.legacy import WidenedAccess, is_converted_access, read_widened_access
from dkv_services.formatting.text import format_count, format_size, format_timestamp_ms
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
            "cluster with `dkvctl export` and `dkvctl import`, and restart all clients"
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
    packed = result.backup.summary.header.access
    access = unpack_access(packed)
    users = format_count(len(access.users), "user")
    roles = format_count(len(access.roles), "role")
    revocations = format_count(len(access.revoked), "revocation")
    if is_reset:
        advice = " (reset); recreate your users and roles once the cluster runs"
    elif result.backup.point:
        advice = " (the timeline's newest); reapply any revocations made after its last upload"
    else:
        advice = "; reapply any revocations made since the backup"
    click.echo(f"access      {users}, {roles}, {revocations}{advice}")
    if any(user.password for user in access.users.values()):
        click.echo(
            "passwords   still work, even with a new CA; if an intruder had access, use `dkv "
            "restore --reset-access`"
        )
    if is_converted_access(packed):
        _print_converted_access(access)
        _warn_about_widened_access(read_widened_access(packed))
    if access.auth_enabled and not result.seed.trust_domain:
        print_note(
            "warning: the backup has authentication enabled, but a node with --insecure cannot "
            "authenticate users; restore with --certs to enforce their permissions"
        )


def _print_converted_access(access: Access) -> None:
    click.echo("\nThe access rules of dkv 0.5 were converted to roles:")
    for name, user in sorted(access.users.items()):
        roles = "; ".join(f"{role} ({_describe_role(access, role)})" for role in user.roles)
        click.echo(printable(f"  {name}: {roles or 'no access'}"))
    click.echo(
        "  any name not listed: no access\n"
        "A certificate's role no longer caps this access, but adds to it, so reissue the\n"
        "certificates of restricted clients without --role.\n"
    )


def _warn_about_widened_access(widened: WidenedAccess) -> None:
    def warn(names: list[str], explanation: str) -> None:
        if names:
            print_note(printable(f"warning: wider access for {', '.join(names)}: {explanation}"))

    warn(
        widened.on_etcd_port,
        "0.5 refused these names on the etcd port, because their user was deleted or never "
        "existed. An X.509 certificate from your own CA now gets their grants. Before you open "
        "that port, run `dkvctl access user delete NAME` for each that is no longer a dkv client",
    )
    warn(
        widened.by_grants,
        "their write grants now apply even if their certificate was a reader's. Narrow those with "
        "`dkvctl access remove` and `dkvctl access grant` before you reissue it",
    )
    warn(
        widened.by_user_roles,
        "the roles of these etcd users now also apply to a dkv certificate with the same name. If "
        "that belongs to someone else, reissue it under another name",
    )


def _describe_role(access: Access, role: str) -> str:
    if role == ADMIN:
        return "everything"
    permissions = [
        f"{'write' if row.write else 'read'} {format_range(row.start, row.end)}"
        for row in access.role_permissions(role)
    ]
    return ", ".join(permissions) or "nothing"
