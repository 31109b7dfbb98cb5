"""`dkv restore`: create the data directory of a new cluster's member from a backup.

The new cluster's id is derived from a seed (`ClusterSeed`): its CA, token and initial members, the
backup's hash, and a salt that all members of one restore share.
"""

from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import click

from dkv.errors import Misconfigured
from dkv.formatting.text import format_count
from dkv.host.clock import now_ms
from dkv.host.files import input_name
from dkv.ids import ClusterSeed, check_name
from dkv.kv.access import Access, unpack_access
from dkv.kv.access_summary import access_summary
from dkv.kv.revision_gaps import clock_revision
from dkv.limits import MAX_RESTORE_AHEAD_HOURS
from dkv.security.trust_file import load_trust
from dkv_actors.storage.restore_file import (
    SALT_BYTES,
    describe_missed_deadline,
    find_skip_reason,
    generate_salt,
    restore_from_file,
    wait_for_input,
)
from dkv_cli.entry_point import PosixCommand
from dkv_cli.exclusive_options import resolve_exclusive_options
from dkv_cli.node.addresses import parse_initial_cluster
from dkv_cli.output import print_note
from dkv_cli.parameter_types import DIRECTORY, FILE, IDENTIFIER, SIZE

Command = Callable[..., None]


def cluster_options(*, required: bool) -> Callable[[Command], Command]:
    """Return a decorator that adds the options describing the new cluster."""
    options = (
        click.option(
            "--name",
            type=IDENTIFIER,
            required=required,
            envvar="DKV_NAME",
            help="Name of the node in the new cluster.",
        ),
        click.option(
            "--initial-cluster",
            required=required,
            envvar="DKV_INITIAL_CLUSTER",
            metavar="NAME[=HOST],…",
            help="Initial members of the new cluster. Use the same value when you start the nodes.",
        ),
        click.option(
            "--host",
            default="",
            envvar="DKV_HOST",
            metavar="PATTERN",
            help="Host name pattern for members listed without a host in --initial-cluster.",
        ),
        click.option(
            "--initial-cluster-token",
            type=IDENTIFIER,
            default="dkv",
            show_default=True,
            envvar="DKV_INITIAL_CLUSTER_TOKEN",
            help="Token that identifies the new cluster. Use the same value when you start the "
            "nodes.",
        ),
        click.option(
            "--certs",
            type=DIRECTORY,
            envvar="DKV_CERTS",
            help="Certificate directory of the new cluster. Only the `trust` file is read.",
        ),
        click.option(
            "--peer-trusted-ca-file",
            type=FILE,
            envvar="DKV_PEER_TRUSTED_CA_FILE",
            help="Trust file containing the CA's public key.  [default: `trust` in the --certs "
            "directory]",
        ),
        click.option(
            "--insecure",
            is_flag=True,
            envvar="DKV_INSECURE",
            help="Prepare the data for a cluster that runs without authentication or encryption.",
        ),
    )

    def decorate(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


class RestoreOptions(NamedTuple):
    """The values of `cluster_options`."""

    name: str
    initial_cluster: str
    host: str
    initial_cluster_token: str
    certs: Path | None
    peer_trusted_ca_file: Path | None
    insecure: bool | None

    def initial_members(self) -> tuple[str, ...]:
        """Return the member names in --initial-cluster."""
        return tuple(parse_initial_cluster(self.initial_cluster, self.host.strip()).peers)

    def seed(self, salt: bytes) -> ClusterSeed:
        """Build the new cluster's identity. `salt` distinguishes it from other restores.

        Raises:
            Misconfigured: The options are incomplete or inconsistent.
        """
        # The trust file contains the public key of the certificate authority.
        trust = self.peer_trusted_ca_file or (self.certs and self.certs / "trust")
        if trust is None and not self.insecure:
            raise Misconfigured(
                "no certificates specified; pass --certs DIR, or --insecure if the new cluster "
                "will run without certificates"
            )
        initial_members = self.initial_members()
        if check_name(self.name, "--name") not in initial_members:
            names = ", ".join(initial_members)
            raise Misconfigured(f"--name {self.name} is not listed in --initial-cluster ({names})")
        authority = load_trust(trust).authority if trust else b""
        return ClusterSeed(authority, self.initial_cluster_token, initial_members, salt)


def parse_restore_options(params: dict[str, Any]) -> RestoreOptions:
    """Convert the parameters, resolving a conflict between --insecure and the certificates."""
    get_source = click.get_current_context().get_parameter_source
    resolve_exclusive_options(params, get_source, ("insecure",), ("certs", "peer_trusted_ca_file"))
    return RestoreOptions(**params)


@click.command(cls=PosixCommand)
@click.argument("file", type=FILE)
@click.option(
    "--data-dir",
    type=DIRECTORY,
    envvar="DKV_DATA_DIR",
    help="Data directory to create. Must not contain existing node data.  [default: NAME.dkv]",
)
@cluster_options(required=True)
@click.option(
    "--salt",
    metavar="HEX",
    help="Random value that `dkv restore` printed when you restored the first member. Pass it "
    "when you restore each remaining member, so that they all form the same cluster.",
)
@click.option(
    "--if-empty",
    is_flag=True,
    help="Skip the restore and exit successfully if this node already has data, if it is not "
    "listed in --initial-cluster, or if the --until deadline has passed. Intended for init "
    "containers and startup scripts.",
)
@click.option(
    "--until",
    type=click.DateTime(["%Y-%m-%dT%H:%M:%S%z"]),
    metavar="TIME",
    help="Time after which --if-empty skips the restore, such as 2027-01-31T12:00:00Z. Must be at "
    f"most {MAX_RESTORE_AHEAD_HOURS} hours in the future and the same on all initial members. "
    "Cannot be combined with --salt.",
)
@click.option(
    "--value-bytes-max",
    type=SIZE,
    envvar="DKV_VALUE_BYTES_MAX",
    help="Raise the maximum value size of the new cluster. Must be the same on all members.  "
    "[default: the limit in the backup]",
)
@click.option(
    "--txn-ops-max",
    type=int,
    envvar="DKV_TXN_OPS_MAX",
    help="Raise the maximum number of operations in a transaction's branch. Must be the same on "
    "all members.  [default: the limit in the backup]",
)
@click.option(
    "--request-bytes-max",
    type=SIZE,
    envvar="DKV_REQUEST_BYTES_MAX",
    help="Raise the maximum request size of the new cluster. Must be the same on all members.  "
    "[default: the limit in the backup]",
)
@click.option(
    "--skip-hash-check",
    is_flag=True,
    help="Accept an etcd database that has no integrity hash, such as a copy of member/snap/db "
    "from a stopped etcd.",
)
def restore(
    file: Path,
    data_dir: Path | None,
    salt: str | None,
    if_empty: bool,
    until: datetime | None,
    skip_hash_check: bool,
    **params: Any,
) -> None:
    """Restore a backup into a new data directory.

    FILE is a backup from `dkvctl snapshot save`, or a snapshot from `etcdctl snapshot save`.

    Run this command once for each member of the new cluster. The first run prints a salt, which you
    must pass to the other runs with --salt. Then start the nodes; the cluster becomes available
    once all of them are running. If FILE is -, the backup is read from standard input.

    Keys, values, revisions, grants and revocations are restored. Check the members' clocks first:
    new revisions are derived from the cluster's start time, so that fencing tokens keep increasing.
    Leases restart with their full TTL, and sessions are discarded. The new cluster never
    communicates with members of the old one. If the command is interrupted, rerun it.
    """
    sizes = {
        limit: params.pop(limit)
        for limit in ("value_bytes_max", "request_bytes_max", "txn_ops_max")
    }
    limit_overrides = {limit: size for limit, size in sizes.items() if size is not None}
    options = parse_restore_options(params)
    name = options.name
    directory = data_dir or Path(f"{options.name}.dkv")
    if if_empty != (until is not None):
        raise Misconfigured(
            "--if-empty and --until must be used together; without a deadline, a member would "
            "restore the outdated backup again if it ever lost its disk"
        )
    if until is not None:
        if salt is not None:
            raise Misconfigured("--until and --salt cannot be used together")
        if reason := find_skip_reason(name, options.initial_members(), directory, until):
            click.echo(f"Skipping restore: {reason}")
            return
        # No salt is given, because --until, which all members share, takes its place.
        seed = options.seed(b"")
        click.echo(f"{name} has no data; waiting for the backup from {input_name(file)}")
        if wait_for_input(file, until):
            restore_member(file, directory, name, seed, until, limit_overrides, skip_hash_check)
        else:
            click.echo(f"Skipping restore: {describe_missed_deadline(name, until)}")
        return
    seed = options.seed(generate_salt() if salt is None else _parse_salt(salt))
    restore_member(file, directory, name, seed, None, limit_overrides, skip_hash_check)
    others = [other for other in seed.names if other != name]
    if others and salt is None:
        click.echo(
            f"\nNext, restore the same backup on {', '.join(others)} with --salt {seed.salt.hex()}"
        )


def restore_member(
    file: Path,
    directory: Path,
    name: str,
    seed: ClusterSeed,
    until: datetime | None = None,
    limit_overrides: Mapping[str, int] = MappingProxyType({}),
    skip_hash_check: bool = False,
) -> None:
    """Create a member's data directory from a backup, and print a summary.

    `until` is the value of --until. `limit_overrides` replaces size limits of the backup, by name.
    """
    summary, seed, is_new = restore_from_file(
        file, directory, name, seed, until, limit_overrides, skip_hash_check
    )
    for warning in summary.warnings:
        print_note(f"warning: {warning}")
    limits = summary.header.limits
    message = "" if is_new else " (already restored; no changes made)"
    keys = format_count(summary.keys, "key")
    click.echo(
        f"Restored {name} in {directory}: {keys}, revision {summary.header.revision}{message}"
    )
    if summary.orphans:  # Orphans are keys whose lease no longer exists.
        keys = format_count(len(summary.orphans), "key")
        click.echo(
            f"orphans     {keys} will be deleted (attached to a lease that no longer exists)"
        )
    access = access_summary(summary.header.access)
    grants = format_count(access["grants"], "grant")
    revocations = format_count(access["revocations"], "revocation")
    click.echo(
        f"access      {grants}, {revocations}; reapply any revocations made since the backup"
    )
    _print_users(unpack_access(summary.header.access), is_secured=bool(seed.authority))
    click.echo(
        f"limits      --value-bytes-max {limits.value_bytes_max} "
        f"--request-bytes-max {limits.request_bytes_max}"
    )
    click.echo("revisions   will jump forward on first start, based on the leader's clock")
    # The old cluster may have issued revisions after the backup. To avoid reusing them, the new
    # cluster jumps to a revision computed from the time. Warn if this clock is unusable for that.
    if clock_revision(summary.header.revision, now_ms()) is None:
        print_note(
            "warning: cannot derive new revisions from the system clock, as a restore normally "
            "does. Either the clock is wrong, or an earlier restore already advanced the revision "
            "too far. New revisions and fencing tokens will be higher than those in the backup, "
            "but clients may have seen even higher ones after another restore. Check the clocks "
            "on all members before you start the cluster"
        )
    click.echo(f"salt        {seed.salt.hex()}")


def _print_users(access: Access, *, is_secured: bool) -> None:
    if access.users or access.roles:
        users = format_count(len(access.users), "user")
        click.echo(f"etcd        {users}, {format_count(len(access.roles), 'role')}")
    if access.auth_enabled and not is_secured:
        print_note(
            "warning: the backup has authentication enabled, but a node with --insecure cannot "
            "authenticate users; restore with --certs to enforce their permissions"
        )


def _parse_salt(text: str) -> bytes:
    try:
        salt = bytes.fromhex(text)
    except ValueError:
        salt = b""
    if len(salt) != SALT_BYTES:
        raise Misconfigured(
            "--salt must be the 32 hexadecimal digits printed when the first member was restored"
        )
    return salt
