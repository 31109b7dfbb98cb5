"""`dkv restore`: create the data directory of a new cluster's member from a backup.

The new cluster's id is derived from a seed (`ClusterSeed`): its CA, token and initial members, the
backup's hash, and a salt that all members of one restore share.
"""

from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import click

from dkv.backup.restore_point import Target
from dkv.backup.shared_plan import format_options
from dkv.backup.snapshot_files import snapshot_name
from dkv.errors import Misconfigured
from dkv.formatting.text import format_timestamp_ms
from dkv.ids import ClusterSeed, check_name
from dkv.limits import MAX_RESTORE_AHEAD_HOURS
from dkv.security.trust_file import load_trust
from dkv_actors.storage.restore import check_restorable_into
from dkv_actors.storage.restore_file import (
    SALT_BYTES,
    RestoreResult,
    describe_missed_deadline,
    find_skip_reason,
    generate_salt,
    plan_coordination,
    restore_verified,
    wait_for_input,
)
from dkv_actors.storage.restore_source import Coordination, RestoreSource, open_verified
from dkv_cli.backup_options import (
    URL,
    RelativeTime,
    check_target,
    identity_files_option,
    load_identities,
    target_options,
    timeline_option,
)
from dkv_cli.entry_point import PosixCommand
from dkv_cli.exclusive_options import resolve_exclusive_options
from dkv_cli.node.addresses import parse_initial_cluster
from dkv_cli.node.quota_option import quota_option
from dkv_cli.node.restore_output import print_result, show_progress
from dkv_cli.parameter_types import DIRECTORY, FILE, IDENTIFIER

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
@click.argument("url", type=URL)
@target_options
@timeline_option
@identity_files_option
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
    "--skip-hash-check",
    is_flag=True,
    help="Accept an etcd database that has no integrity hash, such as a copy of member/snap/db "
    "from a stopped etcd.",
)
@click.option(
    "--keep-revision",
    is_flag=True,
    help="Continue at the snapshot's revision instead of jumping ahead. Use this only if nothing "
    "was written after the snapshot, as in a planned migration. Otherwise, revisions and fencing "
    "tokens are issued twice.",
)
@quota_option
def restore(
    url: str,
    to_time: int | None,
    to_revision: int | None,
    timeline: str | None,
    identity_files: tuple[Path, ...],
    data_dir: Path | None,
    salt: str | None,
    if_empty: bool,
    until: datetime | None,
    skip_hash_check: bool,
    keep_revision: bool,
    quota: int,
    **params: Any,
) -> None:
    """Restore a backup into a new data directory.

    URL is the directory or bucket of a continuous backup (`dkvctl backup run`), or a snapshot from
    `dkvctl snapshot save` or `etcdctl snapshot save`. A continuous backup is restored to its newest
    state, unless you pass --to-time or --to-revision. Its access rules are always the newest.

    Run this command once for each member of the new cluster. The first run prints a salt, which you
    must pass to the other runs with --salt. Then start the nodes; the cluster becomes available
    once all of them are running. If URL is -, a snapshot is read from standard input.

    Keys, values, revisions, grants and revocations are restored. Check the members' clocks first:
    new revisions are derived from the cluster's start time, so that fencing tokens keep increasing.
    Leases restart with their full TTL, and sessions are discarded. The new cluster never
    communicates with members of the old one. If the command is interrupted, rerun it.
    """
    check_target(to_time, to_revision)
    if keep_revision and if_empty and url != "-":
        raise Misconfigured(
            "with --if-empty, --keep-revision needs the snapshot on standard input (URL -), "
            "because a restore that repeats by itself would issue the same revisions twice"
        )
    options = parse_restore_options(params)
    name = options.name
    directory = data_dir or Path(f"{options.name}.dkv")
    _check_deadline_options(if_empty, until, salt, to_time)
    if until is not None:
        if reason := find_skip_reason(name, options.initial_members(), directory, until):
            click.echo(f"Skipping restore: {reason}")
            return
        # No salt is given, because --until, which all members share, takes its place.
        seed = options.seed(b"")
        click.echo(f"{name} has no data; waiting for the backup from {snapshot_name(url)}")
        if not wait_for_input(Path(url), until):
            click.echo(f"Skipping restore: {describe_missed_deadline(name, until)}")
            return
    elif salt is None:
        seed = options.seed(generate_salt())
        check_restorable_into(directory)  # Fail before a long download.
    else:
        seed = options.seed(_parse_salt(salt))
    identities = load_identities(identity_files)
    source = RestoreSource(
        url, identities, Target(to_time, to_revision), timeline, skip_hash_check, keep_revision
    )
    coordination = plan_coordination(seed, until, is_new_salt=salt is None)
    result = restore_member(source, directory, name, seed, quota, until, coordination)
    if coordination and coordination.is_first:
        _print_next_step(result, name)


def _check_deadline_options(
    if_empty: bool, until: datetime | None, salt: str | None, to_time: int | None
) -> None:
    if if_empty != (until is not None):
        raise Misconfigured(
            "--if-empty and --until must be used together; without a deadline, a member would "
            "restore the outdated backup again if it ever lost its disk"
        )
    if until and salt is not None:
        raise Misconfigured("--until and --salt cannot be used together")
    if until and isinstance(to_time, RelativeTime):
        raise Misconfigured(
            "with --until, a relative --to-time would be a different time on each member; use an "
            f"absolute time, such as {format_timestamp_ms(to_time)}"
        )


def restore_member(
    source: RestoreSource,
    directory: Path,
    name: str,
    seed: ClusterSeed,
    quota: int,
    until: datetime | None = None,
    coordination: Coordination | None = None,
) -> RestoreResult:
    """Create a member's data directory from a backup, and print a summary.

    `open_verified` and `restore_verified` describe the arguments.
    """
    with (
        show_progress() as reporter,
        open_verified(source, directory, reporter, coordination) as backup,
    ):
        result = restore_verified(backup, directory, name, seed, reporter, until)
    print_result(result, source, name, directory, quota)
    click.echo(f"salt        {result.seed.salt.hex()}")
    return result


def _print_next_step(result: RestoreResult, name: str) -> None:
    others = ", ".join(other for other in result.seed.names if other != name)
    options = f"--salt {result.seed.salt.hex()}"
    if point := result.backup.point:
        options = f"{format_options(point.plan)} {options}"
    click.echo(f"\nNext, restore the same backup on {others} with {options}")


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
