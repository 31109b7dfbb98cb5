"""`dkv restore`: make the data directory of a new cluster's member from a backup.

Owns: the options, and what the user is told to type for the other members.
"""

import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import reduce
from pathlib import Path
from random import SystemRandom
from tempfile import TemporaryFile
from typing import IO, Any, NamedTuple

import click

from dkv.cli.backup.file_format import BackupReader, examine
from dkv.cli.backup.restore import REVISION_JUMP
from dkv.cli.backup.restore import restore as make_directory
from dkv.cli.exclusive_options import settle
from dkv.cli.output import counted
from dkv.cli.parameter_types import FILE, FOLDER, WORD
from dkv.errors import Misconfigured
from dkv.host.files import name_of, reading
from dkv.ids import ClusterSeed, check_name, parse_members
from dkv.security.trust_file import load_trust

SALT_BYTES = 16

Command = Callable[..., None]


def cluster_options(*, required: bool) -> Callable[[Command], Command]:
    """The options that describe the new cluster, for `dkv restore` and `dkv recover`."""
    options = (
        click.option(
            "--name",
            type=WORD,
            required=required,
            envvar="DKV_NAME",
            help="The name of the new node.",
        ),
        click.option(
            "--initial-cluster",
            required=required,
            envvar="DKV_INITIAL_CLUSTER",
            metavar="NAME=HOST:PORT,…",
            help="The name and peer address of every member of the new cluster, the same as for "
            "`dkv`.",
        ),
        click.option(
            "--initial-cluster-token",
            type=WORD,
            default="dkv",
            show_default=True,
            envvar="DKV_INITIAL_CLUSTER_TOKEN",
            help="The token of the new cluster, the same as for `dkv`.",
        ),
        click.option(
            "--peer-trusted-ca-file",
            type=FILE,
            envvar="DKV_PEER_TRUSTED_CA_FILE",
            help="The trust file of the new cluster's authority.",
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
    initial_cluster_token: str
    peer_trusted_ca_file: Path | None
    insecure: bool | None

    def seed(self, salt: bytes) -> ClusterSeed:
        trust = self.peer_trusted_ca_file
        if trust is None and not self.insecure:
            raise Misconfigured("give --peer-trusted-ca-file; or --insecure, without certificates")
        members = parse_members(self.initial_cluster, "--initial-cluster")
        if check_name(self.name, "--name") not in members:
            names = ", ".join(members)
            raise Misconfigured(
                f"--initial-cluster must name every member: it names {names}, but not {self.name}"
            )
        authority = load_trust(trust).authority if trust else b""
        return ClusterSeed(authority, self.initial_cluster_token, tuple(members), salt)


def restore_options(given: dict[str, Any]) -> RestoreOptions:
    """The options as typed. Of --insecure and --peer-trusted-ca-file, which exclude each other, the
    one that was said more explicitly counts."""
    source_of = click.get_current_context().get_parameter_source
    settle(given, source_of, ("insecure",), ("peer_trusted_ca_file",))
    return RestoreOptions(**given)


@click.command()
@click.argument("file", type=FILE)
@click.option(
    "--data-dir",
    type=FOLDER,
    envvar="DKV_DATA_DIR",
    help="The directory to make; no node may have used it before.  [default: NAME.dkv]",
)
@cluster_options(required=True)
@click.option(
    "--salt",
    metavar="HEX",
    help="For the second and further members: the salt that `dkv restore` printed for the first.",
)
def restore(file: Path, data_dir: Path | None, salt: str | None, **given: Any) -> None:
    """Make the data directory of a new cluster's member from the backup FILE.

    If FILE is -, it is read from standard input. Run the command once for each member. The first
    run prints a salt; give it to the other runs with --salt. Then start all members: the cluster
    serves clients when every member has voted once.

    Keys, values and their revisions are those of the backup. New revisions are a billion higher, so
    that fencing tokens do not fall. Leases get their full TTL; sessions are not kept. The new
    cluster never talks to members of the old one. If the command is interrupted, run it again.
    """
    name = given["name"]
    seed = restore_options(given).seed(draw_salt() if salt is None else _read_salt(salt))
    make_member(file, data_dir or Path(f"{name}.dkv"), name, seed)
    others = [other for other in seed.names if other != name]
    if others and salt is None:
        click.echo(f"\nFor {', '.join(others)}: the same with --salt {seed.salt.hex()}")


def make_member(file: Path, folder: Path, name: str, seed: ClusterSeed) -> None:
    """Verify the backup, make the directory, and print what was made. Repeating it is safe."""
    with _twice(file) as stream:
        start = stream.tell()
        contents = examine(BackupReader(stream, name_of(file)))
        stream.seek(start)
        parts = BackupReader(stream, name_of(file)).versions()
        made = make_directory(folder, name, seed, contents, parts, SystemRandom())
    message = "" if made else " (made before; nothing was changed)"
    keys = counted(contents.keys, "key")
    click.echo(f"{folder}: {name}, {keys}, revision {contents.origin.revision}{message}")
    if contents.orphans:
        keys = counted(len(contents.orphans), "key")
        click.echo(f"orphans     {keys} outlived a lease under dkv 0.3.0, and will be deleted")
    first = contents.origin.revision + REVISION_JUMP + 1
    click.echo(f"revisions   continue at {first}, so that fencing tokens do not fall")
    click.echo(f"salt        {seed.salt.hex()}")


@contextmanager
def _twice(file: Path) -> Iterator[IO[bytes]]:
    """A stream that can be read twice, because a backup is verified before anything is made of it.
    What comes through a pipe is copied to a temporary file."""
    with reading(file) as stream:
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
