"""`dkv restore`: create the data directory of one member of a new cluster from a backup."""

from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import click

from dkv._errors import Misconfigured
from dkv._host.users import as_caller
from dkv._ids import Address, ClusterSeed, check_name, parse_address, parse_members
from dkv._security.identity import load_node_certificates
from dkv._security.trust_file import Trust, load_trust
from dkv._unix_time import format_timestamp_ms
from dkv_actors.runtime.process.join_client import PeerCredentials
from dkv_cli.backup_options import (
    URL,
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
from dkv_cli.node.reset_options import AccessReset, pop_reset_options, reset_options
from dkv_cli.node.restore_output import print_result, show_progress
from dkv_cli.parameter_types import DIRECTORY, FILE, IDENTIFIER
from dkv_cli.time_types import RelativeTime
from dkv_services.backup.newer_timelines import TimelineCheck
from dkv_services.backup.restore_point import RestoreTarget
from dkv_services.backup.snapshot_files import snapshot_name
from dkv_services.restore.member import (
    generate_restore_id,
    restore_verified,
)
from dkv_services.restore.new_directory import begin_restore
from dkv_services.restore.owner import as_node_user
from dkv_services.restore.source import RestoreSource, open_verified
from dkv_services.restore.unattended import MAX_RESTORE_AHEAD_HOURS, UnattendedRestore, resolve_all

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
            help="Certificate directory of the new cluster.",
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

    @property
    def key_file(self) -> Path | None:
        """The node's private key in --certs."""
        return self.certs and self.certs / f"{self.name}.key"

    def initial_members(self) -> tuple[str, ...]:
        """Return the member names in --initial-cluster."""
        return tuple(parse_initial_cluster(self.initial_cluster, self.host.strip()).peers)

    def seed(self, restore_id: bytes) -> ClusterSeed:
        """Build the new cluster's identity. `restore_id` distinguishes it from other restores.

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
        authority = _load_trust(trust).domain if trust else b""
        return ClusterSeed(authority, self.initial_cluster_token, initial_members, restore_id)

    def check_member_certificates(self) -> None:
        """Raise `Misconfigured` if the node lacks a certificate that it needs to bootstrap."""
        if self.certs is None:
            return
        trust = _load_trust(self.peer_trusted_ca_file or self.certs / "trust")
        with as_caller(self.certs):
            certificates, _errors = load_node_certificates(self.certs, trust)
        if self.name not in certificates:
            return  # The node will run with another directory, as it does under Compose.
        known = {*certificates, *(certificate.name for certificate in trust.node_certificates)}
        if missing := [name for name in self.initial_members() if name not in known]:
            files = ", ".join(f"{name}.cert" for name in missing)
            raise Misconfigured(
                f"{self.name} has no certificate for {', '.join(missing)}, so the new cluster "
                f"could not start; copy {files} to {self.certs}, and rerun the command. Every "
                "member in --initial-cluster needs the .cert files of the others"
            )


def _load_trust(path: Path) -> Trust:
    with as_caller(path):
        return load_trust(path)


class _ProbeOptions(NamedTuple):
    """The options with which --if-empty reaches the other members."""

    probe: tuple[str, ...]
    listen_client_address: str
    advertise_nodes: str
    peer_cert_file: Path | None
    peer_key_file: Path | None

    def contacts(self, options: RestoreOptions) -> list[Address]:
        port = parse_address(
            self.listen_client_address, "--listen-client-address", needs_host=False
        ).port
        nodes = parse_initial_cluster(
            options.initial_cluster, options.host.strip(), client_port=port
        )
        if self.advertise_nodes.strip():
            nodes.clients.update(parse_members(self.advertise_nodes, "--advertise-nodes"))
        contacts = list(nodes.contacts(options.name, port))
        for text in self.probe:
            contacts += resolve_all(parse_address(text, "--probe"))
        return contacts

    def credentials(self, options: RestoreOptions) -> PeerCredentials | None:
        if options.insecure:
            return None
        certs = options.certs or Path()
        return PeerCredentials(
            self.peer_cert_file or certs / f"{options.name}.cert",
            self.peer_key_file or certs / f"{options.name}.key",
            options.peer_trusted_ca_file or certs / "trust",
        )


def _node_option(flag: str, subject: str, **attributes: Any) -> Callable[[Command], Command]:
    """Return the decorator for an option of the node that only --if-empty needs."""
    envvar = f"DKV_{flag.removeprefix('--').replace('-', '_').upper()}"
    help_text = f"{subject}, as given to the node. --if-empty needs it to reach the other members."
    return click.option(flag, envvar=envvar, help=help_text, **attributes)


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
    "--if-empty",
    is_flag=True,
    help="Skip the restore and exit successfully if this node already has data, if it is not "
    "the first in --initial-cluster, if a peer still belongs to a cluster, or if the --until "
    "deadline has passed. Intended for init containers and startup scripts.",
)
@click.option(
    "--until",
    type=click.DateTime(["%Y-%m-%dT%H:%M:%S%z"]),
    metavar="TIME",
    help="Time after which --if-empty skips the restore, such as 2027-01-31T12:00:00Z. Must be at "
    f"most {MAX_RESTORE_AHEAD_HOURS} hours in the future.",
)
@click.option(
    "--backup-url",
    envvar="DKV_BACKUP_URL",
    metavar="URL",
    help="Repository that the restored cluster backs up to. With --if-empty, the restore fails if "
    "this repository or the source has a timeline with newer writes.",
)
@click.option(
    "--supersede",
    metavar="ID",
    help="Let --if-empty discard newer writes. ID is the full id of the newest timeline, as shown "
    "in the error message.",
)
@click.option(
    "--probe",
    multiple=True,
    metavar="HOST:PORT",
    help="Client address at which --if-empty looks for members that are not in --initial-cluster. "
    "Every IP address of HOST is tried. Can be repeated.",
)
@_node_option("--listen-client-address", "Client address", default=":3000", metavar="[HOST]:PORT")
@_node_option(
    "--advertise-nodes", "List of client addresses", default="", metavar="NAME=HOST:PORT,…"
)
@_node_option("--peer-cert-file", "Node certificate", type=FILE)
@_node_option("--peer-key-file", "Private key", type=FILE)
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
@reset_options
@quota_option
def restore(
    url: str,
    to_time: int | None,
    to_revision: int | None,
    timeline: str | None,
    identity_files: tuple[Path, ...],
    data_dir: Path | None,
    if_empty: bool,
    until: datetime | None,
    backup_url: str | None,
    supersede: str | None,
    skip_hash_check: bool,
    keep_revision: bool,
    quota: int,
    **params: Any,
) -> None:
    """Restore a backup into a new data directory.

    URL is the directory or bucket of a continuous backup (`dkvctl backup run`), or a snapshot from
    `dkvctl snapshot save` or `etcdctl snapshot save`. A continuous backup is restored to its newest
    state, unless you pass --to-time or --to-revision. Its access rules are always the newest.

    Run this command for one member only. Then start all members with --initial-cluster-state
    existing, the others with empty data directories. The cluster becomes available once all of them
    have received the data. If URL is -, a snapshot is read from standard input.

    If you run it as root, the data is written as the user who owns the data directory, or its
    nearest parent that is not root's. That user needs no access to the backup or to its key.

    Keys, values, revisions and access rules are restored. Check the members' clocks first:
    new revisions are derived from the cluster's start time, so that fencing tokens keep increasing.
    Leases restart with their full TTL, and sessions are discarded. The new cluster never
    communicates with members of the old one. If the command is interrupted, rerun it.
    """
    check_target(to_time, to_revision)
    _check_revision_options(url, if_empty, keep_revision, supersede)
    probe = _ProbeOptions(*map(params.pop, _ProbeOptions._fields))
    reset = pop_reset_options(params)
    options = parse_restore_options(params)
    name = options.name
    directory = data_dir or Path(f"{options.name}.dkv")
    _check_deadline_options(if_empty, until, to_time)
    key_file = probe.peer_key_file or options.key_file
    click.get_current_context().with_resource(as_node_user(directory, key_file, if_empty=if_empty))
    restore_id = generate_restore_id()
    if until is None:
        begin_restore(directory)
    else:
        unattended = UnattendedRestore(
            name,
            directory,
            until,
            (url, to_time, to_revision, timeline, keep_revision, reset.reset_access),
        )
        if reason := _begin_unattended(unattended, url, options, probe):
            click.echo(f"Skipping restore: {reason}")
            return
        restore_id = unattended.fingerprint + restore_id
    seed = options.seed(restore_id)
    options.check_member_certificates()
    identities = load_identities(identity_files)
    source = RestoreSource(
        url,
        identities,
        RestoreTarget(to_time, to_revision),
        timeline,
        skip_hash_check,
        keep_revision,
        TimelineCheck(backup_url, supersede) if if_empty else None,
    )
    restore_member(source, directory, name, seed, quota, reset.load(options.certs))


def _begin_unattended(
    unattended: UnattendedRestore, url: str, options: RestoreOptions, probe: _ProbeOptions
) -> str:
    """Return why the restore is skipped, or "" once the backup can be read."""
    check_name(options.name, "--name")
    if reason := unattended.find_skip_reason(options.initial_members()):
        return reason
    options.seed(b"")  # Report incomplete options before any waiting.
    credentials = probe.credentials(options)
    with as_caller(*(credentials or ())):
        if reason := unattended.find_cluster(probe.contacts(options), credentials):
            return reason
    begin_restore(unattended.directory)
    click.echo(f"{options.name} has no data; waiting for the backup from {snapshot_name(url)}")
    return unattended.wait_for_input(Path(url))


def _check_revision_options(
    url: str, if_empty: bool, keep_revision: bool, supersede: str | None
) -> None:
    if keep_revision and if_empty and url != "-":
        raise Misconfigured(
            "with --if-empty, --keep-revision needs the snapshot on standard input (URL -), "
            "because a restore that repeats by itself would issue the same revisions twice"
        )
    if supersede and not if_empty:
        raise Misconfigured("--supersede needs --if-empty; omit it when you restore by hand")
    if supersede and keep_revision:
        raise Misconfigured(
            "--supersede and --keep-revision cannot be used together, because that timeline has "
            "already issued higher revisions; omit --keep-revision, or, if the timeline is from a "
            "rehearsal, omit --supersede and back up to a new URL"
        )


def _check_deadline_options(if_empty: bool, until: datetime | None, to_time: int | None) -> None:
    if if_empty != (until is not None):
        raise Misconfigured(
            "--if-empty and --until must be used together; without a deadline, a member would "
            "restore the outdated backup again if it ever lost its disk"
        )
    if until and isinstance(to_time, RelativeTime):
        raise Misconfigured(
            "with --until, a relative --to-time would be a different time at each start; use an "
            f"absolute time, such as {format_timestamp_ms(to_time)}"
        )


def restore_member(
    source: RestoreSource,
    directory: Path,
    name: str,
    seed: ClusterSeed,
    quota: int,
    reset: AccessReset | None,
) -> None:
    """Create a member's data directory from a backup, and print a summary.

    `open_verified` and `restore_verified` describe the arguments.
    """
    with ExitStack() as stack:
        with show_progress() as reporter:
            backup = stack.enter_context(open_verified(source, directory, reporter))
        if reset:
            backup = reset.confirm_and_apply(backup)
        with show_progress() as reporter:
            result = restore_verified(backup, directory, name, seed, reporter)
    print_result(result, source, name, directory, quota, is_reset=reset is not None)
    if others := ", ".join(other for other in seed.names if other != name):
        click.echo(
            f"\nNext, start all members with --initial-cluster-state existing. Leave the data "
            f"directories of the others ({others}) empty: they receive the data from {name}."
        )
