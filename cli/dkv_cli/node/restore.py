"""`dkv restore`: make the data directory of a new cluster's member from a backup.

Owns: the options, when --if-empty restores, and what the user is told to type for the other
members.
"""

import secrets
import select
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import reduce
from hashlib import blake2b
from pathlib import Path
from random import SystemRandom
from tempfile import TemporaryFile
from types import MappingProxyType
from typing import IO, Any, NamedTuple

import click

from dkv.backup.file_format import BackupReader, verify_backup
from dkv.errors import Misconfigured
from dkv.formatting.text import format_count
from dkv.host.clock import now_ms
from dkv.host.files import inherited_descriptor, input_name, open_input
from dkv.ids import ClusterSeed, check_name
from dkv.kv.access_summary import access_summary
from dkv.kv.revision_gaps import clock_revision
from dkv.limits import MAX_RESTORE_AHEAD_HOURS, ClusterLimits, Timing, check_limits
from dkv.security.trust_file import load_trust
from dkv_actors.storage.restore import clear_if_unused
from dkv_actors.storage.restore import restore as make_directory
from dkv_cli.exclusive_options import resolve_exclusive_options
from dkv_cli.node.addresses import nodes_of
from dkv_cli.output import print_note
from dkv_cli.parameter_types import DIRECTORY, FILE, IDENTIFIER, SIZE

SALT_BYTES = 16

Command = Callable[..., None]


def cluster_options(*, required: bool) -> Callable[[Command], Command]:
    """The options that describe the new cluster, for `dkv restore` and `dkv recover`."""
    options = (
        click.option(
            "--name",
            type=IDENTIFIER,
            required=required,
            envvar="DKV_NAME",
            help="The name of the new node.",
        ),
        click.option(
            "--initial-cluster",
            required=required,
            envvar="DKV_INITIAL_CLUSTER",
            metavar="NAME[=HOST],…",
            help="The founders of the new cluster, the same as for `dkv`.",
        ),
        click.option(
            "--host",
            default="",
            envvar="DKV_HOST",
            metavar="PATTERN",
            help="The host of each founder that has none, the same as for `dkv`.",
        ),
        click.option(
            "--initial-cluster-token",
            type=IDENTIFIER,
            default="dkv",
            show_default=True,
            envvar="DKV_INITIAL_CLUSTER_TOKEN",
            help="The token of the new cluster, the same as for `dkv`.",
        ),
        click.option(
            "--certs",
            type=DIRECTORY,
            envvar="DKV_CERTS",
            help="The folder with the new cluster's certificates. Only its file `trust` is read.",
        ),
        click.option(
            "--peer-trusted-ca-file",
            type=FILE,
            envvar="DKV_PEER_TRUSTED_CA_FILE",
            help="The trust file, if it is not in --certs.",
        ),
        click.option(
            "--insecure",
            is_flag=True,
            envvar="DKV_INSECURE",
            help="The new cluster will run without certificates.",
        ),
    )
    return lambda command: reduce(lambda made, option: option(made), reversed(options), command)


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
        return tuple(nodes_of(self.initial_cluster, self.host.strip()).peers)

    def seed(self, salt: bytes) -> ClusterSeed:
        trust = self.peer_trusted_ca_file or (self.certs and self.certs / "trust")
        if trust is None and not self.insecure:
            raise Misconfigured("give --certs; or --insecure, without certificates")
        initial_members = self.initial_members()
        if check_name(self.name, "--name") not in initial_members:
            names = ", ".join(initial_members)
            raise Misconfigured(
                f"--initial-cluster must name every member: it names {names}, but not {self.name}"
            )
        authority = load_trust(trust).authority if trust else b""
        return ClusterSeed(authority, self.initial_cluster_token, initial_members, salt)


def restore_options(given: dict[str, Any]) -> RestoreOptions:
    """The options as typed. Of --insecure and the certificates, which exclude each other, the one
    that was said more explicitly counts."""
    source_of = click.get_current_context().get_parameter_source
    resolve_exclusive_options(given, source_of, ("insecure",), ("certs", "peer_trusted_ca_file"))
    return RestoreOptions(**given)


@click.command()
@click.argument("file", type=FILE)
@click.option(
    "--data-dir",
    type=DIRECTORY,
    envvar="DKV_DATA_DIR",
    help="The directory to make; no node may have used it before.  [default: NAME.dkv]",
)
@cluster_options(required=True)
@click.option(
    "--salt",
    metavar="HEX",
    help="For the second and further members: the salt that `dkv restore` printed for the first.",
)
@click.option(
    "--if-empty",
    is_flag=True,
    help="For a command that runs before every start: restore only a founder that has no data, and "
    "only before --until. Otherwise do nothing, and do not read FILE.",
)
@click.option(
    "--until",
    type=click.DateTime(["%Y-%m-%dT%H:%M:%S%z"]),
    metavar="TIME",
    help=f"When --if-empty stops restoring, such as 2027-01-31T12:00:00Z: at most "
    f"{MAX_RESTORE_AHEAD_HOURS} hours ahead, and the same for all founders. It replaces --salt.",
)
@click.option(
    "--value-bytes-max",
    type=SIZE,
    envvar="DKV_VALUE_BYTES_MAX",
    help="Raise the new cluster's limit of a value; the same for all members.  [default: that of "
    "the backup]",
)
@click.option(
    "--request-bytes-max",
    type=SIZE,
    envvar="DKV_REQUEST_BYTES_MAX",
    help="Raise the new cluster's limit of a request; the same for all members.  [default: that "
    "of the backup]",
)
def restore(
    file: Path,
    data_dir: Path | None,
    salt: str | None,
    if_empty: bool,
    until: datetime | None,
    **given: Any,
) -> None:
    """Make the data directory of a new cluster's member from the backup FILE.

    If FILE is -, it is read from standard input. Run the command once for each member. The first
    run prints a salt; give it to the other runs with --salt. Then start all members: the cluster
    serves clients when every member has voted once.

    Keys, values, their revisions, grants and revocations are those of the backup. New revisions are
    derived from the time at which the cluster starts, so that fencing tokens keep rising: check the
    members' clocks first. Leases get their full TTL; sessions are not kept. The new cluster never
    talks to members of the old one. If the command is interrupted, run it again.
    """
    sizes = {limit: given.pop(limit) for limit in ("value_bytes_max", "request_bytes_max")}
    raised = {limit: size for limit, size in sizes.items() if size is not None}
    options = restore_options(given)
    name = options.name
    directory = data_dir or Path(f"{options.name}.dkv")
    if if_empty != (until is not None):
        raise Misconfigured(
            "--if-empty and --until TIME need each other: without an end, a founder that loses its "
            "disk would come back with this backup at any later time"
        )
    if until is not None:
        if salt is not None:
            raise Misconfigured("--until excludes --salt: give one or the other")
        if why := _why_not(options, directory, until):
            click.echo(f"nothing is restored: {why}")
            return
        seed = options.seed(b"")
        click.echo(f"{name} has no data: waiting for the backup from {input_name(file)}")
        if _begins_before(file, until):
            make_member(file, directory, name, seed, until, raised)
        else:
            click.echo(f"nothing is restored: {_too_late(name, until)}")
        return
    seed = options.seed(draw_salt() if salt is None else _read_salt(salt))
    make_member(file, directory, name, seed, raised=raised)
    others = [other for other in seed.names if other != name]
    if others and salt is None:
        click.echo(f"\nFor {', '.join(others)}: the same with --salt {seed.salt.hex()}")


def _why_not(options: RestoreOptions, directory: Path, until: datetime) -> str:
    """Why --if-empty has nothing to do; empty if it must restore.

    An empty directory does not tell a new cluster from a lost disk. So a person permits the restore
    for a short time, and a command that stays in a pod's template becomes harmless by itself."""
    if check_name(options.name, "--name") not in options.initial_members():
        return f"{options.name} is no founder, and gets its data from the cluster"
    if not clear_if_unused(directory):
        return f"{directory} has a node's data"
    left = until - datetime.now(UTC)
    if left > timedelta(hours=MAX_RESTORE_AHEAD_HOURS):
        raise Misconfigured(
            f"--until is more than {MAX_RESTORE_AHEAD_HOURS} hours ahead: choose an earlier time, "
            "or check this machine's clock"
        )
    return "" if left > timedelta(0) else _too_late(options.name, until)


def _too_late(name: str, until: datetime) -> str:
    return (
        f"--until {until.isoformat()} has passed. If the cluster still serves, type `dkvctl member "
        f"replace {name}`. To restore all founders, empty their directories and give a new time"
    )


def _begins_before(file: Path, until: datetime) -> bool:
    """Wait until a stream such as standard input has its first byte or ends, at most till then."""
    number = inherited_descriptor(file, 0)
    if number is None:
        return True
    waiting = select.poll()
    waiting.register(number, select.POLLIN)
    return bool(waiting.poll(max((until - datetime.now(UTC)).total_seconds(), 0) * 1_000))


def make_member(
    file: Path,
    directory: Path,
    name: str,
    seed: ClusterSeed,
    until: datetime | None = None,
    raised: Mapping[str, int] = MappingProxyType({}),
) -> None:
    """Verify the backup, make the directory, and print what was made. Repeating it is safe.

    With `until`, the salt follows from that time and the backup. So founders agree on it without
    talking, and every other restore makes another cluster. `raised` has the limits that replace
    those of the backup."""
    with _twice(file) as stream:
        start = stream.tell()
        contents = verify_backup(BackupReader(stream, input_name(file)))
        limits = _raise(contents.header.limits, raised)
        contents = contents._replace(header=contents.header._replace(limits=limits))
        if until is not None:
            source = b"%d " % until.timestamp() + contents.digest
            seed = seed._replace(salt=blake2b(source, digest_size=SALT_BYTES).digest())
        stream.seek(start)
        parts = BackupReader(stream, input_name(file)).versions()
        made = make_directory(directory, name, seed, contents, parts, SystemRandom())
    message = "" if made else " (made before; nothing was changed)"
    keys = format_count(contents.keys, "key")
    click.echo(f"{directory}: {name}, {keys}, revision {contents.header.revision}{message}")
    if contents.orphans:
        keys = format_count(len(contents.orphans), "key")
        click.echo(f"orphans     {keys} outlived a lease under dkv 0.3.0, and will be deleted")
    summary = access_summary(contents.header.access)
    grants = format_count(summary["grants"], "grant")
    revoked = format_count(summary["revocations"], "revocation")
    click.echo(f"access      {grants}, {revoked}; repeat what was revoked after the backup")
    click.echo(
        f"limits      --value-bytes-max {limits.value_bytes_max} "
        f"--request-bytes-max {limits.request_bytes_max}"
    )
    click.echo("revisions   jump ahead at the first start, by the leader's clock")
    if clock_revision(contents.header.revision, now_ms()) is None:
        print_note(
            "warning: this machine's clock is wrong, or an earlier restore jumped ahead of it. New "
            "fencing tokens will exceed the backup's, but maybe not those of other restores. Check "
            "the clocks of all members before you start them"
        )
    click.echo(f"salt        {seed.salt.hex()}")


def _raise(saved: ClusterLimits, raised: Mapping[str, int]) -> ClusterLimits:
    """The limits of the new cluster. Raises `Misconfigured` if one would fall, or they do not fit
    together."""
    for limit, size in raised.items():
        if size < getattr(saved, limit):
            raise Misconfigured(
                f"--{limit.replace('_', '-')} is {size}, but the backup has "
                f"{getattr(saved, limit)}: a restore only raises limits. Give that much or more"
            )
    limits = saved._replace(**raised)
    if raised:
        check_limits(limits, Timing())
    return limits


@contextmanager
def _twice(file: Path) -> Iterator[IO[bytes]]:
    """A stream that can be read twice, because a backup is verified before anything is made of it.
    What comes through a pipe is copied to a temporary file."""
    with open_input(file) as stream:
        if stream.seekable():
            yield stream
            return
        with TemporaryFile(prefix="dkv-restore-") as copy:
            shutil.copyfileobj(stream, copy)
            copy.seek(0)
            yield copy


def draw_salt() -> bytes:
    return secrets.token_bytes(SALT_BYTES)


def _read_salt(text: str) -> bytes:
    try:
        salt = bytes.fromhex(text)
    except ValueError:
        salt = b""
    if len(salt) != SALT_BYTES:
        raise Misconfigured("--salt must be the 32 hexadecimal digits that the first run printed")
    return salt
