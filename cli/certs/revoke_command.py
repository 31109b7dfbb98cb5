"""`dkvctl certs revoke`: revoke a client's certificates in the cluster, and note it in the folder.

The order of the steps matters, because the command can end after each:

1. It asks the cluster and checks everything. If that fails, nothing has changed.
2. It notes the revocation in the folder. From now on no renewal keeps the key.
3. It tells the cluster. So the cluster never has a revocation that the folder could outrun.

The folder is locked meanwhile, so no certificate is made between the steps.
"""

from contextlib import ExitStack
from pathlib import Path

import click
from click.core import ParameterSource

from dkv.cli.certs.authority import AUTHORITY_DAYS, DAY_S
from dkv.cli.certs.folder import ADMIN, SERVER, Folder
from dkv.cli.certs.revoked_file import Revoked
from dkv.cli.ctl.options import Choices, SharedOptions
from dkv.cli.ctl.own_identity import OwnIdentity, certificate_in, own_identity
from dkv.cli.exit_codes import Ended, Exit, exit_of, sentences
from dkv.cli.output import emit, moment, note, now_ms
from dkv.cli.parameter_types import FILE, FOLDER
from dkv.client import Client, RequestError
from dkv.ids import check_name
from dkv.security.certificate import Certificate
from dkv.security.identity import AUTHORITY_KEY
from dkv.security.trust_file import load_trust


@click.command(cls=SharedOptions)
@click.argument("name")
@click.option(
    "--dir",
    "folder",
    type=FOLDER,
    default=Path("certs"),
    show_default=True,
    envvar="DKVCTL_CERTS_DIR",
    help="The authority's folder. By default also that of your own certificate.",
)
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
def revoke(run: Choices, name: str, folder: Path, file: Path | None, force: bool) -> None:
    """Revoke all certificates that the client NAME has got until now. Needs the role admin.

    The cluster refuses them from now on, and ends their connections. This cannot be undone. NAME
    keeps its grants, and its leases expire.

    Type it where the authority's folder is: there `dkvctl certs renew` and `dkvctl certs client`
    then make a new key for NAME. They would otherwise renew the stolen one.
    """
    check_name(name, "NAME")
    options = run.client_options()
    own = _admin(own_identity(options))
    with ExitStack() as opened:
        kv = opened.enter_context(Client(**options))
        members, users = _ask_names(kv)
        is_user = name in users
        made = None
        folder = _likely_folder(folder, options.get("bundle") or options.get("cacert"))
        if _is_authority(folder, own.authority):
            made = opened.enter_context(Folder(folder, now_ms(), lambda _path: None))
        known = [found] if made and (found := made.newest(name)) else []
        if file is not None:
            known.append(certificate_in(file, own.authority))
        _check_client(name, known, members)
        if made and not (known or is_user or made.has_x509(name) or force):
            message = f"{folder} has no certificate of {name}: check the name, or add --force"
            raise Ended(message, Exit.NOT_FOUND)
        # The authority's clock may have been ahead of this one.
        serial = max([now_ms(), *(each.serial for each in known)])
        keys = sorted({each.curve_key for each in known})
        revoked = [Revoked(name, serial, key) for key in keys] or [Revoked(name, serial, None)]
        if not force and any(each.covers(own.certificate) for each in revoked):
            raise Ended(
                "this would revoke the certificate that you use now: use another admin's, or add "
                f"--force and then make a new one with `dkvctl certs renew {name} --dir {folder}`",
                Exit.UNMET,
            )
        if made:
            made.revoke(revoked)
        # A renewal overwrites the certificate before it, which may have been valid for longer, and
        # a folder may be a copy. So only the longest possible validity is certain to cover all.
        until = serial // 1_000 + (AUTHORITY_DAYS + 1) * DAY_S
        _tell_cluster(kv, revoked, until, own.certificate)
    record = {"name": name, "serial": serial, "keys": [key.hex() for key in keys]}
    emit(run.form, record, f"{name}  revoked: all its certificates made until {moment(serial)}")
    if is_user:
        note(
            f"The user {name} of the etcd port needs a new certificate (`dkvctl certs etcd {name}`)"
            f" or a new password (`dkvctl access user {name} --password`)."
        )
        if not known:
            return
    note(
        f"For a new key and bundle, type `dkvctl certs client {name} --role {known[0].role} "
        f"--dir {folder} --bundle {name}.dkvkey`."
        if made and known
        else _advice(name, keys, is_noted=bool(made))
    )


def _admin(own: OwnIdentity | None) -> OwnIdentity:
    if own is None:
        raise click.UsageError("a cluster with --insecure has no certificates to revoke")
    if own.certificate.role != ADMIN:
        who = f"{own.certificate.name} has the role {own.certificate.role}"
        raise Ended(f"{who}; revoking needs admin", Exit.DENIED)
    return own


def _ask_names(kv: Client) -> tuple[list[str], list[str]]:
    """Return the names of the members and of the users, if the cluster has a leader and knows
    revocations."""
    try:
        users = [user.name for user in kv.access(level="linearizable").users]
        return [member["name"] for member in kv.members()["members"]], users
    except RequestError as error:
        raise Ended(f"nothing was revoked: {error}", exit_of(error)) from error


def _likely_folder(folder: Path, own_file: str | Path | None) -> Path:
    """Without --dir, prefer the folder of the caller's own files if it has an authority, as that
    of `dkv local` does."""
    is_default = (
        click.get_current_context().get_parameter_source("folder") is ParameterSource.DEFAULT
    )
    if is_default and own_file and (Path(own_file).parent / AUTHORITY_KEY).exists():
        return Path(own_file).parent
    return folder


def _is_authority(folder: Path, authority: bytes) -> bool:
    """Whether this cluster's authority is in the folder. If the user named it, it must be."""
    if (folder / AUTHORITY_KEY).exists() and load_trust(folder / "trust").authority == authority:
        return True
    if click.get_current_context().get_parameter_source("folder") is not ParameterSource.DEFAULT:
        raise click.UsageError(
            f"the authority of this cluster is not in {folder}: name its folder, or leave --dir out"
        )
    return False


def _check_client(name: str, known: list[Certificate], members: list[str]) -> None:
    """Raise `UsageError` unless the name is a client's, and the certificates are its own."""
    for each in known:
        if each.name != name:
            raise click.UsageError(f"--file has a certificate of {each.name}, not of {name}")
    roles = {each.role for each in known}
    if "node" in roles or (not known and name in members):
        raise click.UsageError(
            f"{name} is a node, and only clients are revoked. To shut its key out, type `dkvctl "
            f"member remove {name}`; to come back, it needs `dkvctl certs renew --new-key {name}`"
        )
    if SERVER in roles or (not known and name == SERVER):
        raise click.UsageError(
            "clients trust the server's key, so the cluster cannot revoke it. Replace it with "
            "`dkvctl certs renew --new-key server`, as docs/security.md says"
        )


def _tell_cluster(kv: Client, revoked: list[Revoked], until: int, own: Certificate) -> None:
    """Send the revocations. Only the last may cover the caller, who can send nothing after it."""
    *others, last = sorted(revoked, key=lambda each: each.key == own.curve_key)
    if own.name == last.name:
        others = [each._replace(serial=own.serial - 1) for each in others]
    try:
        for name, serial, key in (*others, last):
            kv.access_revoke(name, serial=serial, until=until, key=key)
    except RequestError as error:
        advice = "The certificates may still work: repeat this command."
        raise Ended(sentences(str(error), advice), exit_of(error)) from error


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
