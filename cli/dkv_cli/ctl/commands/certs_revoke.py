"""`dkvctl certs revoke` and `dkvctl certs prune`.

`revoke` revokes certificates in the cluster, and notes that in the folder. The order of the steps
matters, because the command can end after each:

1. It asks the cluster and checks everything. If that fails, nothing has changed.
2. It notes the revocation in the folder. From now on no renewal keeps the key.
3. It tells the cluster. So the cluster never has a revocation that the folder could outrun.

The folder is locked meanwhile, so no certificate is made between the steps.
"""

from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import click
from click.core import ParameterSource

from dkv.admin.revocations import Comparison, send
from dkv.client import Client, Code, RequestError, User
from dkv.client.caller_identity import CallerIdentity, load_caller_identity, read_signed_certificate
from dkv.formatting.text import format_count, format_timestamp, join_sentences
from dkv.host.clock import now_ms
from dkv.ids import check_name
from dkv.security.certificate import Certificate
from dkv.security.identity import AUTHORITY_KEY_FILE
from dkv.security.issuing.directory import ADMIN, SERVER, CertificateDirectory
from dkv.security.issuing.revocation_file import RevocationRecord, read_revocations
from dkv.security.trust_file import load_trust
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import DIRECTORY, FILE
from dkv_cli.prompts import confirm

_DIRECTORY = click.option(
    "--dir",
    "directory",
    type=DIRECTORY,
    default=Path("certs"),
    show_default=True,
    envvar="DKVCTL_CERTS_DIR",
    help="The authority's folder. By default also that of your own certificate.",
)
_SHOWN_NAMES_MAX = 20
_LIST_IS_FULL = (
    "the list of revocations is full, so the certificates still work. From feature level 4, each "
    "admin has a reserve: make one with `dkvctl certs client NEW --role admin`, and repeat this "
    "command with its certificate. `dkvctl certs prune` then deletes what a stolen key has added"
)


class _Status(NamedTuple):
    """What the cluster knows of a name. A node that is only invited is no member yet."""

    is_node: bool
    is_member: bool
    user: User | None


@click.command(cls=CtlCommand)
@click.argument("name")
@_DIRECTORY
@click.option(
    "--file",
    type=FILE,
    help="A certificate or bundle of NAME whose key is revoked too, if the folder is elsewhere.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Also if it is your own certificate, or if the folder has no certificate of NAME.",
)
@click.pass_obj
def revoke(
    global_options: GlobalOptions, name: str, directory: Path, file: Path | None, force: bool
) -> None:
    """Revoke all certificates that the client or node NAME has had so far. Needs the role admin.

    The cluster refuses them from now on, and ends their connections. This cannot be undone. NAME
    keeps its grants, and its leases expire. Remove a member first, with `dkvctl member remove`.

    Type it where the authority's folder is: there `dkvctl certs renew` and `dkvctl certs client`
    then make a new key for NAME. They would otherwise renew the stolen one.
    """
    check_name(name, "NAME")
    options = global_options.client_options()
    own = _admin(load_caller_identity(options))
    with ExitStack() as opened:
        kv = opened.enter_context(Client(**options))
        try:
            status = _status_of(kv, name)
        except RequestError as error:
            raise CommandError(f"nothing was revoked: {error}", exit_code_for(error)) from error
        is_user = status.user is not None
        made = None
        directory = _likely_folder(directory, options.get("bundle") or options.get("cacert"))
        if _is_authority(directory, own.authority):
            made = opened.enter_context(
                CertificateDirectory(directory, now_ms(), lambda _path: None)
            )
        known = [found] if made and (found := made.newest(name)) else []
        if file is not None:
            known.append(read_signed_certificate(file, own.authority))
        _check_certificates(name, known)
        is_node = any(each.role == "node" for each in known) if known else status.is_node
        if is_node and status.is_member:
            raise click.UsageError(
                f"{name} is a member, and its key counts until it is removed. Type `dkvctl member "
                f"remove {name}`, which checks the quorum, and then repeat this command"
            )
        if made and not (known or is_user or made.has_x509(name) or force):
            message = f"{directory} has no certificate of {name}: check the name, or add --force"
            raise CommandError(message, Exit.NOT_FOUND)
        # The authority's clock may have been ahead of this one.
        serial = max([now_ms(), *(each.serial for each in known)])
        keys = sorted({each.curve_key for each in known})
        revoked = [RevocationRecord(name, serial, key) for key in keys] or [
            RevocationRecord(name, serial, None)
        ]
        if not force and any(each.covers(own.certificate) for each in revoked):
            raise CommandError(
                "this would revoke the certificate that you use now: use another admin's, or add "
                f"--force and then make a new one with `dkvctl certs renew {name} --dir {directory}`",
                Exit.UNMET,
            )
        if made:
            made.revoke(revoked)
        if status.user and status.user.password and status.user.serial > serial:
            # The password is dated in the future, so the revocation would not cover it.
            kv.access_user(name, status.user.role, "")
        _tell_cluster(kv, revoked, own.certificate)
        if is_node and _status_of(kv, name).is_member:
            message = f"{name} has joined just before it was revoked, and is still a member"
            raise CommandError(f"{message}: type `dkvctl member remove {name}`", Exit.UNMET)
    record = {"name": name, "serial": serial, "keys": [key.hex() for key in keys]}
    print_result(
        global_options.output_format,
        record,
        f"{name}  revoked: all its certificates made until {format_timestamp(serial)}",
    )
    if is_node:
        print_note(_node_advice(name, directory))
        if not made:
            print_note(_advice(name, keys, is_noted=False))
        return
    if any(each.role == ADMIN for each in known):
        print_note(
            "An admin can add users, grants and members: check `dkvctl access list` and `dkvctl "
            f"member list`. `dkvctl certs prune {name}` deletes an attacker's revocations."
        )
    if is_user:
        print_note(
            f"The user {name} of the etcd port needs a new certificate (`dkvctl certs etcd {name}`)"
            f" or a new password (`dkvctl access user {name} --password`)."
        )
        if not known:
            return
    print_note(
        f"For a new key and bundle, type `dkvctl certs client {name} --role {known[0].role} "
        f"--dir {directory} --bundle {name}.dkvkey`."
        if made and known
        else _advice(name, keys, is_noted=bool(made))
    )


@click.command(cls=CtlCommand)
@click.argument("name")
@_DIRECTORY
@click.option("--yes", is_flag=True, help="Do not ask before deleting.")
@click.pass_obj
def prune(global_options: GlobalOptions, name: str, directory: Path, yes: bool) -> None:
    """Delete the revocations that were made with the stolen key of the admin NAME.

    Revoke NAME first. The revocations that the authority's folder records are kept, and added again
    if the cluster lacks them. All others that NAME has made are deleted, so their certificates work
    again. Your own certificate must have the role admin, and be newer than these revocations.
    """
    check_name(name, "NAME")
    options = global_options.client_options()
    own = _admin(load_caller_identity(options))
    directory = _likely_folder(directory, options.get("bundle") or options.get("cacert"))
    if not _is_authority(directory, own.authority):
        raise click.UsageError("name the authority's folder with --dir")
    with Client(**options) as kv:
        found = Comparison(
            kv.access(consistency="linearizable").revoked, read_revocations(directory), name
        )
        if not found.is_author_revoked:
            raise CommandError(
                f"first type `dkvctl certs revoke {name} --dir {directory}`", Exit.UNMET
            )
        if any(each.wall >= own.certificate.serial for each in found.unrecorded):
            raise CommandError(
                "your certificate is older than these revocations: type `dkvctl certs renew "
                f"--new-key {own.certificate.name} --dir {directory}`, and use the new one",
                Exit.DENIED,
            )
        deleted = format_count(len(found.unrecorded), "revocation")
        if found.unrecorded and not yes:
            names = sorted({each.name for each in found.unrecorded})
            more = ", …" if len(names) > _SHOWN_NAMES_MAX else ""
            shown = ", ".join(names[:_SHOWN_NAMES_MAX]) + more
            confirm(f"Delete {deleted} ({shown})?", "nothing was deleted")
        found.repair(kv)
    record = {"name": name, "deleted": len(found.unrecorded), "restored": len(found.missing)}
    print_result(
        global_options.output_format, record, f"{deleted} deleted, {len(found.missing)} restored"
    )


def _admin(own: CallerIdentity | None) -> CallerIdentity:
    if own is None:
        raise click.UsageError("a cluster with --insecure has no certificates to revoke")
    if own.certificate.role != ADMIN:
        who = f"{own.certificate.name} has the role {own.certificate.role}"
        raise CommandError(f"{who}; revoking needs admin", Exit.DENIED)
    return own


def _status_of(kv: Client, name: str) -> _Status:
    """Raises `RequestError` unless the cluster has a leader and knows revocations."""
    users = {user.name: user for user in kv.access(consistency="linearizable").users}
    listed = kv.execute("member_list")
    roles = {member["name"]: member["role"] for member in listed["members"]}
    return _Status(
        is_node=name in roles or name in listed["removed"],
        is_member=roles.get(name, "invited") != "invited",
        user=users.get(name),
    )


def _likely_folder(directory: Path, own_file: object) -> Path:
    """Without --dir, prefer the folder of the caller's own files if it has an authority, as that
    of `dkv local` does."""
    is_default = (
        click.get_current_context().get_parameter_source("directory") is ParameterSource.DEFAULT
    )
    if (
        is_default
        and isinstance(own_file, str)
        and (Path(own_file).parent / AUTHORITY_KEY_FILE).exists()
    ):
        return Path(own_file).parent
    return directory


def _is_authority(directory: Path, authority: bytes) -> bool:
    """Whether this cluster's authority is in the folder. If the user named it, it must be."""
    if (directory / AUTHORITY_KEY_FILE).exists() and load_trust(
        directory / "trust"
    ).authority == authority:
        return True
    if click.get_current_context().get_parameter_source("directory") is not ParameterSource.DEFAULT:
        raise click.UsageError(
            f"the authority of this cluster is not in {directory}: name its folder, or leave --dir out"
        )
    return False


def _check_certificates(name: str, known: list[Certificate]) -> None:
    """Raise `UsageError` if the certificates are another name's, or the server's."""
    for each in known:
        if each.name != name:
            raise click.UsageError(f"--file has a certificate of {each.name}, not of {name}")
    roles = {each.role for each in known}
    if SERVER in roles or (not known and name == SERVER):
        raise click.UsageError(
            "clients trust the server's key, so the cluster cannot revoke it. Replace it with "
            "`dkvctl certs renew --new-key server`, as docs/security.md says"
        )


def _tell_cluster(kv: Client, revoked: list[RevocationRecord], own: Certificate) -> None:
    """Send the revocations. Only the last may cover the caller, who can send nothing after it."""
    *others, last = sorted(revoked, key=lambda each: each.key == own.curve_key)
    if own.name == last.name:
        others = [each._replace(serial=own.serial - 1) for each in others]
    try:
        for each in others:
            try:
                send(kv, each)
            except RequestError as error:
                # The last one covers these certificates by their serial, and may still have room.
                if error.code is not Code.TOO_LARGE:
                    raise
        send(kv, last)
    except RequestError as error:
        if error.code is Code.TOO_LARGE:
            raise CommandError(_LIST_IS_FULL, exit_code_for(error)) from error
        advice = "The certificates may still work: repeat this command."
        raise CommandError(join_sentences(str(error), advice), exit_code_for(error)) from error


def _node_advice(name: str, directory: Path) -> str:
    return (
        f"To bring {name} back, type `dkvctl certs renew --new-key {name} --dir {directory}`. Copy "
        f"{name}.cert to every node and send it SIGHUP, type `dkvctl member add {name}`, and start "
        f"{name} with its new key and an empty data directory.\n"
        "If its files were stolen, the attacker also has the server key and can pose as a node to "
        "clients. Replace that key, change the passwords of all users, and check `dkvctl access "
        'list` and `dkvctl member list`: see "What a stolen key means" in docs/security.md.'
    )


def _advice(name: str, keys: list[bytes], *, is_noted: bool) -> str:
    """What is left to do if the authority's folder, or the certificate in it, is not here."""
    if is_noted:
        return f"For a new key and certificate, type `dkvctl certs client {name}`."
    danger = "would be refused" if keys else "would let the old key in again"
    return (
        f"warning: the authority's folder is not here, and a renewal there {danger}. Repeat this "
        f"command there; if that machine cannot reach the cluster, type `dkvctl certs renew "
        f"--new-key {name}` there instead."
    )
