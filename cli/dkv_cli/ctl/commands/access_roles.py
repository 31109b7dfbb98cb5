"""`dkvctl access role` and `dkvctl access auth`: etcd's named roles and its `auth enable`."""

import click

from dkv.client.config.caller_identity import load_caller_identity
from dkv.kv.access import format_range
from dkv.protocol.ranges import end_of_prefix
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_result
from dkv_cli.parameter_types import BYTES

_role_argument = click.argument("role")
_key_argument = click.argument("key", type=BYTES)
_end_argument = click.argument("end", type=BYTES, required=False)
_prefix_option = click.option("--prefix", is_flag=True, help="Treat KEY as a prefix.")


@click.group(name="role", cls=CtlGroup)
def role_group() -> None:
    """Manage named roles for users of the etcd API.

    A named role is a set of permissions on keys. These are the roles that `etcdctl role` manages.
    To see them, run `dkvctl access list`.
    """


@role_group.command()
@_role_argument
@click.pass_obj
def add(global_options: GlobalOptions, role: str) -> None:
    """Create a role without permissions."""
    with global_options.client() as client:
        changed = client.access.role_add(role)
    _print_change(global_options, role, changed, "created")


@role_group.command()
@_role_argument
@click.pass_obj
def delete(global_options: GlobalOptions, role: str) -> None:
    """Delete a role, and take it from its users."""
    with global_options.client() as client:
        changed = client.access.role_delete(role)
    _print_change(global_options, role, changed, "deleted")


@role_group.command()
@_role_argument
@_key_argument
@_end_argument
@_prefix_option
@click.option("--write", is_flag=True, help="Permit writing and deleting, as well as reading.")
@click.pass_obj
def grant(
    global_options: GlobalOptions,
    role: str,
    key: bytes,
    end: bytes | None,
    prefix: bool,
    write: bool,
) -> None:
    """Permit a role to access a key, a prefix or a range.

    With END, the permission covers the keys from KEY up to, but excluding, END. An empty END means
    no upper bound. The permission replaces an earlier one for the same keys.
    """
    end = _range_end(key, end, prefix)
    with global_options.client() as client:
        changed = client.access.role_grant(role, key, end, write=write)
    mode = "write" if write else "read"
    _print_change(global_options, role, changed, f"may {mode} {format_range(key, end)}")


@role_group.command()
@_role_argument
@_key_argument
@_end_argument
@_prefix_option
@click.pass_obj
def remove(
    global_options: GlobalOptions, role: str, key: bytes, end: bytes | None, prefix: bool
) -> None:
    """Remove a permission from a role.

    Specify the keys exactly as they were granted.
    """
    end = _range_end(key, end, prefix)
    with global_options.client() as client:
        changed = client.access.role_remove(role, key, end)
    _print_change(
        global_options, role, changed, f"lost its permission for {format_range(key, end)}"
    )


@role_group.command()
@_role_argument
@click.argument("user")
@click.pass_obj
def assign(global_options: GlobalOptions, role: str, user: str) -> None:
    """Assign a role to a user.

    From then on, USER can access only what its roles and grants permit. The role root makes USER an
    admin.
    """
    with global_options.client() as client:
        changed = client.access.assign(user, role)
    _print_change(global_options, role, changed, f"assigned to {user}")


@role_group.command()
@_role_argument
@click.argument("user")
@click.pass_obj
def unassign(global_options: GlobalOptions, role: str, user: str) -> None:
    """Take a role from a user."""
    with global_options.client() as client:
        changed = client.access.unassign(user, role)
    _print_change(global_options, role, changed, f"taken from {user}")


@click.command()
@click.argument("state", metavar="on|off", type=click.Choice(("on", "off")))
@click.pass_obj
def auth(global_options: GlobalOptions, state: str) -> None:
    """Set whether even open etcd ports require a user.

    This is the setting of `etcdctl auth enable` and `etcdctl auth disable`. When on, nodes ignore
    --etcd-open and --etcd-shared-user. Turning it on requires an admin user named root.
    """
    on = state == "on"
    if on and load_caller_identity(global_options.client_options()) is None:
        message = "an insecure cluster cannot authenticate clients; use a cluster with certificates"
        raise CommandError(message, Exit.FAILED)
    with global_options.client() as client:
        changed = client.access.auth(on)
    record = {"auth_enabled": on, "changed": changed}
    print_result(global_options.output_format, record, describe_auth(on))


def describe_auth(is_enabled: bool) -> str:
    """Explain the setting of `dkvctl access auth`."""
    if is_enabled:
        return "All etcd ports require clients to authenticate as a user."
    return "Each node's options decide whether its etcd port requires a user."


def _range_end(key: bytes, end: bytes | None, prefix: bool) -> bytes:
    if end is None:
        return end_of_prefix(key) if prefix else key + b"\0"
    if prefix:
        raise click.UsageError("--prefix cannot be combined with END")
    return end


def _print_change(global_options: GlobalOptions, role: str, changed: bool, outcome: str) -> None:
    message = f"role {role} {outcome}" + ("" if changed else " (unchanged)")
    print_result(global_options.output_format, {"role": role, "changed": changed}, message)
