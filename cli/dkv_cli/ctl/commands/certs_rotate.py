"""`dkvctl certs rotate`: replace the CA and all keys, step by step."""

from pathlib import Path

import click

from dkv._errors import DkvError
from dkv._host.clock import now_ms
from dkv._host.files import exists, input_name, open_input
from dkv._input.text_files import read_text
from dkv._limits import MIB
from dkv._security.identity import AUTHORITY_KEY_FILE
from dkv_cli.ctl.commands.certs import dir_option, open_ca, prompt_replacement_passphrase
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import print_note
from dkv_cli.parameter_types import FILE
from dkv_services.admin.bundles import rebuild_bundles
from dkv_services.admin.certificate_status import CertificateStatus, fetch_certificate_status
from dkv_services.admin.rotation_check import (
    check_status,
    find_blockers,
    parse_status,
    revoked_serials,
)
from dkv_services.certs import rotation
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.directory import CertificateDirectory
from dkv_services.certs.rotation_file import STEPS, RotationProgress
from dkv_services.tool_errors import PreconditionError

_OTHER_BUNDLES = (
    "Rebuild bundles that are kept elsewhere with `dkvctl certs client NAME --bundle FILE`."
)
_INSTRUCTIONS = {
    "start": "Back up the CA directory, and copy trust to every node.",
    "clients": f"Give every client its bundle, or NAME.cert, NAME.key and trust.\n{_OTHER_BUNDLES}",
    "nodes": "Give every node server.cert, server.key, all nodes' .cert files and its own key.",
    "finish": "Copy trust to every node, and give every client its bundle or trust. Until then, "
    f"they still accept the old CA.\n{_OTHER_BUNDLES}",
}
_ETCD_INSTRUCTIONS = {
    "start": "Also copy etcd-ca.crt to every node.",
    "clients": "Give every etcd client etcd-ca.crt, NAME.etcd.crt and NAME.etcd.key. Clients "
    "without a certificate need etcd-ca.crt now too, and the next step cannot check that.",
    "nodes": "Also give every node its NAME.etcd.crt and NAME.etcd.key.",
    "finish": "Also copy etcd-ca.crt to every node and etcd client.",
}


@click.command(cls=CtlCommand)
@click.argument("step", type=click.Choice(STEPS), metavar="STEP")
@dir_option
@click.option(
    "--status",
    "status_file",
    type=FILE,
    help="Instead of contacting the cluster, read the output of `dkvctl certs status -o json` from "
    "this file. Use - for standard input.",
)
@click.option(
    "--skip",
    multiple=True,
    metavar="NAME",
    help="Do not wait for this member or client, which stops working until it gets the new files. "
    "Can be repeated.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Do not check that the cluster is ready. For start: proceed although the CA key is lost.",
)
@click.option(
    "--lock", is_flag=True, help="For start: encrypt the new CA key even if the old one is not."
)
@click.pass_obj
def rotate(
    global_options: GlobalOptions,
    step: str,
    directory: Path,
    status_file: Path | None,
    skip: tuple[str, ...],
    force: bool,
    lock: bool,
) -> None:
    """Replace the CA and all keys without downtime.

    Run each STEP in this order, and distribute the files that it names:

    \b
    start    Create a new CA, and trust both.
    clients  Give the clients new keys and certificates.
    nodes    Give the nodes new keys and certificates.
    finish   Stop trusting the old CA.

    The steps after start connect as an admin, and change nothing until the files issued so far
    are in use. If a step is interrupted, run it again.
    """
    if lock and step != "start":
        raise click.UsageError("--lock applies only to the step start")
    status = _read_status(status_file) if status_file else None
    with open_ca(directory) as ca:
        progress = rotation.check_order(ca, step)
        if progress == RotationProgress(step):
            print_note(f"The step {step} is already done.")
        elif step != "start":
            status = status or _fetch_status(global_options, force=force)
        if status:
            check_status(status, ca.trust(), now_ms())
        if progress.step != step and not force:
            _check_ready(ca, step, status, skip)
        revoked = revoked_serials(status, ca.newest_by_name().values()) if status else {}
        for line in rotation.rotate(ca, step, revoked, prompt_replacement_passphrase, lock=lock):
            click.echo(line)
        if step in ("clients", "finish"):
            for line in rebuild_bundles(ca):
                click.echo(line)
    _print_instructions(step, directory)


def _read_status(path: Path) -> CertificateStatus:
    with open_input(path) as stream:
        return parse_status(read_text(stream, input_name(path), 64 * MIB).encode())


def _fetch_status(global_options: GlobalOptions, *, force: bool) -> CertificateStatus | None:
    if force:
        print_note(
            "warning: the cluster is not checked, so revocations that the CA directory does not "
            "record are ignored"
        )
        return None
    try:
        return fetch_certificate_status(global_options.client_options())
    except DkvError:
        print_note(
            "This step checks the cluster. If that is impossible here, see --status and --force."
        )
        raise


def _check_ready(
    ca: CertificateDirectory, step: str, status: CertificateStatus | None, skip: tuple[str, ...]
) -> None:
    if step == "start":
        # A node's directory looks the same, and must not get a CA key by mistake.
        if not exists(ca.path / AUTHORITY_KEY_FILE):
            raise PreconditionError(
                f"{ca.path / AUTHORITY_KEY_FILE} does not exist; set --dir to the CA directory, or "
                "add --force if the CA key is lost"
            )
        if any(cert.role == "server" for cert in ca.expiring()):
            raise PreconditionError(
                "the server certificate expires soon, and cannot be renewed during a rotation; "
                f"first run `dkvctl certs renew {dir_flag(ca.path)}` and distribute its files"
            )
    elif status and (blockers := find_blockers(step, ca.trust(), status, skip)):
        reasons = "".join(f"  {blocker}\n" for blocker in blockers)
        raise PreconditionError(
            f"the cluster is not ready for the step {step}:\n{reasons}"
            "Distribute the previous step's files, wait a few seconds, and try again. A client is "
            "listed until it connects with its new files, even if it has stopped. To leave a "
            "member or client behind, add --skip NAME."
        )


def _print_instructions(step: str, directory: Path) -> None:
    print_note(_INSTRUCTIONS[step])
    if (directory / "etcd-ca.crt").exists():
        print_note(_ETCD_INSTRUCTIONS[step])
    if step != "finish":
        next_step = RotationProgress(step).next_step
        print_note(f"Then run `dkvctl certs rotate {next_step} {dir_flag(directory)}`.")
