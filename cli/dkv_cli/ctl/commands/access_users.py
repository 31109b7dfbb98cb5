"""`dkvctl access user`: create and delete users, and set their passwords."""

import sys

import click

from dkv._errors import after_change
from dkv.client import AccessList
from dkv_cli.ctl.commands.access_shared import (
    name_argument,
    print_remaining_certificate_role,
    print_user_access,
    read_all_rules,
    require_roles,
)
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_cli.prompts import prompt_secret, read_secret_line
from dkv_services.admin.access_rules import find_user
from dkv_services.etcd.limits import MAX_PASSWORD_BYTES
lazy from dkv_services.etcd.auth.passwords import hash_password


@click.group(name="user", cls=CtlGroup)
def user_group() -> None:
    """Manage users and their passwords.

    A user proves its name with a certificate from `dkvctl certs client` or `dkvctl certs etcd`, or
    on the etcd port with a password. These are the users that `etcdctl user` manages.
    """


@user_group.command()
@name_argument
@click.option(
    "--role",
    "roles",
    multiple=True,
    metavar="ROLE",
    help="Assign reader, writer, backup, admin or a role of your own. Can be repeated.",
)
@click.option(
    "--password/--no-password",
    default=None,
    help="Prompt for a password, or read it from standard input.  [default: no password]",
)
@click.pass_obj
def add(
    global_options: GlobalOptions, name: str, roles: tuple[str, ...], password: bool | None
) -> None:
    """Create a user.

    Without --role, the user has no permissions until you grant some or assign a role.
    """
    if ":" in name and password is None:
        # This may be etcdctl's NAME:PASSWORD, which must be neither stored nor printed.
        raise click.UsageError(
            "NAME:PASSWORD is not supported; to create a user with ':' in its name, specify "
            "--password or --no-password"
        )
    with global_options.client() as client:
        rules = read_all_rules(client, "adding a user")
        if find_user(rules, name):
            raise CommandError(
                f"user {name} already exists; change it with `dkvctl access role assign ROLE "
                f"{name}` or `dkvctl access user password {name}`",
                Exit.FAILED,
            )
        require_roles(rules, roles)
        client.access.user_add(name, _read_and_hash_password() if password else "")
        with after_change(f"creating user {name}"):
            for role in roles:
                client.access.assign(name, role)
            rules = client.access.rules(consistency="linearizable")
    print_note(f"Created user {name}.")
    print_user_access(global_options, rules, name, changed=True)
    _warn_if_insecure(global_options)


@user_group.command()
@name_argument
@click.pass_obj
def delete(global_options: GlobalOptions, name: str) -> None:
    """Delete a user, its password and its personal role.

    Its certificates stay valid, and regain access if the user is created again. If a private key
    was compromised, use `dkvctl certs revoke`.
    """
    with global_options.client() as client:
        rules = read_all_rules(client, "deleting a user")
        _require_user(rules, name)
        changed = client.access.user_delete(name)
    print_result(
        global_options.output_format, {"name": name, "changed": changed}, f"user {name} deleted"
    )
    print_remaining_certificate_role(global_options, rules, name)


@user_group.command(name="password")
@name_argument
@click.option("--none", "remove", is_flag=True, help="Remove the password.")
@click.pass_obj
def set_password(global_options: GlobalOptions, name: str, remove: bool) -> None:
    """Set or remove a user's password for the etcd port.

    The password is prompted for, or read from standard input if that is not a terminal. Existing
    auth tokens become invalid.
    """
    with global_options.client() as client:
        _require_user(read_all_rules(client, "setting a password"), name)
        changed = client.access.set_password(name, "" if remove else _read_and_hash_password())
    record = {"name": name, "has_password": not remove, "changed": changed}
    text = f"user {name} has {'no' if remove else 'a new'} password"
    print_result(global_options.output_format, record, text)
    _warn_if_insecure(global_options)


def _require_user(rules: AccessList, name: str) -> None:
    if find_user(rules, name) is None:
        # A name with a colon may be etcdctl's NAME:PASSWORD.
        subject = "the user" if ":" in name else f"user {name}"
        raise CommandError(f"{subject} does not exist; see `dkvctl access list`", Exit.NOT_FOUND)


def _warn_if_insecure(global_options: GlobalOptions) -> None:
    if global_options.client_options().get("insecure"):
        print_note("warning: this cluster runs with --insecure, so clients are not authenticated")


def _read_and_hash_password() -> str:
    """Read a new password from the terminal or standard input, and return its hash."""
    if sys.stdin.isatty():
        text = prompt_secret("New password", repeat=True)
    else:
        text = read_secret_line() or ""
    password = text.encode(errors="ignore")
    if not 0 < len(password) <= MAX_PASSWORD_BYTES or password.decode() != text:
        raise click.UsageError(
            f"the password must be a single line of UTF-8, 1 to {MAX_PASSWORD_BYTES} bytes long"
        )
    return hash_password(text)
