"""`dkvctl access`: manage and test prefix permissions, and manage the users of the etcd API.

The argument NAME is a principal: the name in a client's certificate. The commands fetch the current
rules as an `AccessList`. Its field `names` maps principals to their grants, and `required` says
whether all other principals, except admins, are denied access. Each grant, user and revocation in
the list records who made it and when.
"""

import shlex
import sys
from collections.abc import Iterable
from typing import Any, NamedTuple

import click

from dkv.admin.access_check import COMMAND_SPECS, check_access
from dkv.client import AccessList, Client, User
from dkv.client.config.caller_identity import load_caller_identity
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import escape, format_timestamp
from dkv.ids import check_name, is_valid_user_name
from dkv.kv.access import format_range
from dkv.kv.roles import ROOT
from dkv.limits import MAX_PASSWORD_BYTES
from dkv.security.certificate import CLIENT_ROLES, USER_ROLES
from dkv_cli.ctl.commands.access_roles import auth, describe_auth, role_group
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, print_rows
from dkv_cli.parameter_types import BYTES


class _Permission(NamedTuple):
    """Read access to the keys under a prefix, or read and write access."""

    prefix: bytes
    write: bool


Prefixes = tuple[bytes, ...]


def _check_principal(_context: click.Context, _parameter: click.Parameter, name: str) -> str:
    return name if is_valid_user_name(name) else check_name(name, "NAME")


_name_argument = click.argument("name", callback=_check_principal)
_read_option = click.option(
    "--read",
    type=BYTES,
    multiple=True,
    metavar="PREFIX",
    help="Permission to read and watch keys with this prefix. Can be repeated.",
)
_write_option = click.option(
    "--write",
    type=BYTES,
    multiple=True,
    metavar="PREFIX",
    help="Permission to read, write and delete keys with this prefix. Can be repeated.",
)
_COLUMNS = ("name", "access", "details", "author", "time")


@click.group(cls=CtlGroup)
def access() -> None:
    """Manage users and their permissions on keys.

    A grant allows a client, identified by the name in its certificate, to read or write the keys
    under a prefix. After its first grant, a client is limited by both its grants and its role.
    Other clients are limited only by their role, until you run `dkvctl access require on`. Admins
    are never restricted, and only admins can change grants. If a private key is compromised, use
    `dkvctl certs revoke`.
    """


access.add_command(role_group)
access.add_command(auth)


# -- changes -------------------------------------------------------------------------------------
@access.command()
@_name_argument
@_read_option
@_write_option
@click.pass_obj
def grant(global_options: GlobalOptions, name: str, read: Prefixes, write: Prefixes) -> None:
    """Grant NAME read or write access to key prefixes.

    After its first grant, NAME can access only the prefixes granted to it. A prefix should usually
    end with a slash, because apps/web also matches apps/webshop. The empty prefix '' matches all
    keys.
    """
    if not read and not write:
        raise click.UsageError("specify --read PREFIX or --write PREFIX")
    with global_options.client() as client:
        before = client.access.rules(consistency="linearizable")
        changed = client.access.grant(name, read=read, write=write)
        _print_grants(
            global_options.output_format,
            client.access.rules(consistency="linearizable"),
            name,
            changed,
        )
    if not _is_restricted(before, name):
        print_note(
            f"This is the first grant for {name}. From now on, {name} can access only the "
            "prefixes it has been granted, unless it has the admin role."
        )


@access.command()
@_name_argument
@_read_option
@_write_option
@click.option(
    "--forget",
    is_flag=True,
    help="Delete NAME from the access list, as if it had never had a grant. NAME can then access "
    "all keys, unless you have made grants mandatory with `dkvctl access require`.",
)
@click.pass_obj
def remove(
    global_options: GlobalOptions, name: str, read: Prefixes, write: Prefixes, forget: bool
) -> None:
    """Remove some or all grants from NAME.

    Without --read or --write, removes all grants. After its last grant is removed, NAME has no
    access: its watches are cancelled and its leases expire. If NAME lacks any of the given grants,
    the command removes nothing and exits with code 3.
    """
    permissions = [_Permission(prefix, write=False) for prefix in read]
    permissions += [_Permission(prefix, write=True) for prefix in write]
    if forget and permissions:
        raise click.UsageError("--forget cannot be combined with --read or --write")
    client_options = global_options.client_options()
    _require_admin(client_options, "removing grants")
    with Client(**client_options) as client:
        before = client.access.rules(consistency="linearizable")
        existing = _get_permissions(before, name)
        if missing := [permission for permission in permissions if permission not in existing]:
            current_access = _describe_access(before, name)
            message = f"no grant to {_format_permissions(missing)} was found ({current_access})"
            raise CommandError(f"nothing was removed: {message}", Exit.NOT_FOUND)
        if forget and name not in before.names:
            raise CommandError(
                f"nothing was removed: {_describe_access(before, name)}", Exit.NOT_FOUND
            )
        if forget:
            changed = client.access.forget(name)
        else:
            changed = client.access.remove(name, read=read or None, write=write or None)
        after = client.access.rules(consistency="linearizable")
    _print_grants(global_options.output_format, after, name, changed)
    if name not in before.names:
        print_note(
            f"warning: {name} had no grants to remove, and is now listed as having no access. If "
            f"you mistyped the name, undo this with `dkvctl access remove {name} --forget`."
        )
    remaining = _get_permissions(after, name)
    for prefix in (*read, *write):
        if broader := [other for other in remaining if prefix.startswith(other.prefix)]:
            print_note(
                f"warning: {name} can still access {_format_prefix(prefix)} "
                f"through its grant to {_format_permissions(broader)}"
            )


@access.command()
@click.argument("state", metavar="on|off", type=click.Choice(("on", "off")))
@click.pass_obj
def require(global_options: GlobalOptions, state: str) -> None:
    """Set whether clients need a grant to access keys.

    When on, a client without grants cannot access any key, so add the grants first. When off (the
    default in a new cluster), such a client is limited only by its role. Admins are never
    restricted.
    """
    with global_options.client() as client:
        changed = client.access.require(state == "on")
        rules = client.access.rules(consistency="linearizable")
    names = [name for name, grants in rules.names.items() if grants]
    message = _describe_default_policy(rules)
    if rules.required:
        name_list = ", ".join(names) or "none; only admins can access keys"
        message += f"\nClients with grants: {name_list}."
    print_result(
        global_options.output_format, {"required": rules.required, "changed": changed}, message
    )


@access.command()
@_name_argument
@click.option(
    "--role",
    type=click.Choice(USER_ROLES),
    help="The user's role. Admins can also compact history and list all users.  "
    "[default: unchanged]",
)
@click.option(
    "--password/--no-password",
    default=None,
    help="Set or remove the user's password. The password is prompted for, or read from standard "
    "input if that is not a terminal.  [default: unchanged]",
)
@click.option("--remove", is_flag=True, help="Remove the user, but keep its grants.")
@click.pass_obj
def user(
    global_options: GlobalOptions, name: str, role: str | None, password: bool | None, remove: bool
) -> None:
    """Add, update or remove a user of the etcd API.

    \b
    dkvctl access user patroni --role writer --password

    The user authenticates with a password, or with a certificate from `dkvctl certs etcd NAME`. The
    grants of NAME apply to the user, and writes are attributed to NAME. Changing the password
    invalidates existing auth tokens.
    """
    if remove and (role or password is not None):
        raise click.UsageError(
            "--remove cannot be combined with --role, --password or --no-password"
        )
    if not (remove or role or password is not None):
        raise click.UsageError("specify --role ROLE, --password, --no-password or --remove")
    client_options = global_options.client_options()
    _require_admin(client_options, "changing users")
    with Client(**client_options) as client:
        old_user = _fetch_user(client, name)
        if old_user is None and ":" in name and not (role and password is not None):
            # This may be etcdctl's NAME:PASSWORD, which must be neither stored nor printed.
            raise click.UsageError(
                "no such user, and NAME:PASSWORD is not supported; to create a user with ':' in "
                "its name, specify --role and either --password or --no-password"
            )
        if old_user is None and not role:
            hint = "" if remove else "; specify --role ROLE to create it"
            raise CommandError(f"user {name} does not exist{hint}", Exit.NOT_FOUND)
        # `access_user` removes the user if the role is empty.
        role = "" if remove else role or (old_user.role if old_user else "")
        password_hash = None  # None keeps the password, and "" removes it.
        if password is not None:
            password_hash = _read_and_hash_password() if password else ""
        changed = client.access.user(name, role, password_hash)
        new_user = _fetch_user(client, name)
    has_password = bool(new_user and new_user.password)
    record = {"name": name, "role": role or None, "has_password": has_password, "changed": changed}
    credentials = "a password or a certificate" if has_password else "a certificate"
    state = f"has role {role} and authenticates with {credentials}" if role else "removed"
    print_result(
        global_options.output_format,
        record,
        f"user {name} {state}" + ("" if changed else " (unchanged)"),
    )
    if remove:
        print_note(
            f"If this user's private key was compromised, also run `dkvctl certs revoke {name}`."
        )
    # A client without a certificate has no identity, and only an insecure cluster accepts it.
    if load_caller_identity(client_options) is None:
        print_note(
            "warning: this cluster runs with --insecure, so etcd clients are not authenticated"
        )


def _fetch_user(client: Client, name: str) -> User | None:
    users = client.access.rules(consistency="linearizable").users
    return next((etcd_user for etcd_user in users if etcd_user.name == name), None)


def _read_and_hash_password() -> str:
    """Read a new password from the terminal or standard input, and return its hash."""
    from dkv.etcd.auth.passwords import hash_password  # Imported lazily, because it loads asyncio.

    if sys.stdin.isatty():
        user_input = click.prompt(
            "New password", hide_input=True, confirmation_prompt=True, err=True
        )
        password = user_input.encode(errors="surrogateescape")
    else:
        password = sys.stdin.buffer.readline(MAX_PASSWORD_BYTES + 2).rstrip(b"\r\n")
    text = password.decode(errors="ignore")
    if not 0 < len(password) <= MAX_PASSWORD_BYTES or text.encode() != password:
        raise click.UsageError(
            f"the password must be a single line of UTF-8, 1 to {MAX_PASSWORD_BYTES} bytes long"
        )
    return hash_password(text)


def _print_grants(output_format: str, rules: AccessList, name: str, changed: bool) -> None:
    record = {
        "name": name,
        "changed": changed,
        "restricted": _is_restricted(rules, name),
        "grants": [entry._asdict() for entry in rules.names.get(name, ())],
    }
    print_result(
        output_format, record, _describe_access(rules, name) + ("" if changed else " (unchanged)")
    )


def _require_admin(client_options: dict[str, Any], action: str) -> None:
    """Fail unless the caller is an admin.

    The cluster shows a non-admin only its own grants. Without this check, a command would wrongly
    report that another principal has none, instead of reporting that access is denied.
    """
    caller = load_caller_identity(client_options)
    if caller is not None and caller.certificate.role != "admin":
        actual = f"{caller.certificate.name} has role {caller.certificate.role}"
        raise CommandError(f"{action} requires the admin role, but {actual}", Exit.DENIED)


# -- list ----------------------------------------------------------------------------------------
@access.command(name="list")
@click.argument("name", required=False)
@click.pass_obj
def list_access(global_options: GlobalOptions, name: str | None) -> None:
    """List grants, roles, users and revocations.

    With NAME, shows only the entries for that client. Clients without the admin role see only their
    own entries.
    """
    client_options = global_options.client_options()
    caller = load_caller_identity(client_options)
    if caller is not None and name not in (None, caller.certificate.name):
        _require_admin(client_options, "listing another client's permissions")
    with Client(**client_options) as client:
        rules = client.access.rules()
    if name is not None:
        rules = rules._replace(
            names={name: rules.names[name]} if name in rules.names else {},
            revoked=tuple(revocation for revocation in rules.revoked if revocation.name == name),
            users=tuple(etcd_user for etcd_user in rules.users if etcd_user.name == name),
            roles={role: rules.roles[role] for role in rules.user_roles.get(name, ())},
        )
    if global_options.output_format in ("json", "jsonl"):
        is_admin = caller is None or caller.certificate.role == "admin"
        print_result(global_options.output_format, _rules_to_json(rules, is_admin), "")
        return
    if rows := _rules_to_rows(rules):
        print_rows(global_options.output_format, rows, _COLUMNS)
    print_note(_describe_default_policy(rules))
    if rules.auth_enabled:
        print_note(describe_auth(is_enabled=True))


def _rules_to_json(rules: AccessList, is_admin: bool) -> JsonObject:
    return {
        "required": rules.required,
        "names": [
            {"name": name, "grants": [entry._asdict() for entry in grants]}
            for name, grants in rules.names.items()
        ],
        "auth_enabled": rules.auth_enabled,
        "roles": [
            {"name": name, "permissions": [entry._asdict() for entry in permissions]}
            for name, permissions in rules.roles.items()
        ],
        "revoked": [
            revocation._asdict() | {"key": revocation.key.hex() or None}
            for revocation in rules.revoked
        ],
        "users": [
            {
                "name": etcd_user.name,
                "role": etcd_user.role,
                "roles": rules.user_roles.get(etcd_user.name),
                # Only admins receive password hashes.
                "has_password": bool(etcd_user.password) if is_admin else None,
                "author": etcd_user.author,
                "timestamp_ms": etcd_user.timestamp_ms,
            }
            for etcd_user in rules.users
        ],
    }


def _rules_to_rows(rules: AccessList) -> list[JsonObject]:
    rows: list[JsonObject] = []

    def add_row(
        name: str, kind: str, detail: str | bytes = "", author: str = "", unix_ms: int | None = None
    ) -> None:
        time = "" if unix_ms is None else format_timestamp(unix_ms)
        rows.append(
            {"name": name, "access": kind, "details": detail, "author": author, "time": time}
        )

    for name, grants in rules.names.items():
        for entry in grants:
            add_row(
                name,
                _format_mode(entry.write),
                entry.prefix or "(all keys)",
                entry.author,
                entry.timestamp_ms,
            )
        if not grants:
            add_row(name, "none")
    for role, permissions in rules.roles.items():
        for row in permissions:
            detail = f"{_format_mode(row.write)} {format_range(row.start, row.end)}"
            add_row(role, "role", detail, row.author, row.timestamp_ms)
        if not permissions:
            add_row(role, "role", "admin" if role == ROOT else "no permissions")
    for etcd_user in rules.users:
        detail = etcd_user.role + (", with a password" if etcd_user.password else "")
        if etcd_user.name in rules.user_roles and etcd_user.role != "admin":
            detail += f", limited to roles: {_format_roles(rules, etcd_user.name)}"
        add_row(etcd_user.name, "user", detail, etcd_user.author, etcd_user.timestamp_ms)
    for revocation in rules.revoked:
        # A certificate's serial number is the time at which it was issued.
        detail = f"certificates issued up to {format_timestamp(revocation.serial)}"
        add_row(revocation.name, "revoked", detail, revocation.author, revocation.timestamp_ms)
    return sorted(rows, key=lambda row: row["name"])


# -- test ----------------------------------------------------------------------------------------
@access.command(name="test")
@_name_argument
@click.argument(
    "command",
    type=click.Choice([name for name in COMMAND_SPECS if " " not in name]),
    metavar="COMMAND",
)
@click.argument("keys", metavar="KEY…", type=BYTES, nargs=-1, required=True)
@click.option("--prefix", is_flag=True, help="Treat KEY as a prefix (delete and watch only).")
@click.option(
    "--role",
    type=click.Choice(CLIENT_ROLES),
    help="Test as if NAME had this role. By default, the test uses the actual role if NAME is you "
    "or an etcd user, and the writer role for any other client.",
)
@click.option(
    "--renewed",
    is_flag=True,
    help="Ignore revocations, as if NAME had been issued a new certificate or password.",
)
@click.pass_obj
def simulate_command(
    global_options: GlobalOptions,
    name: str,
    command: str,
    keys: Prefixes,
    prefix: bool,
    role: str | None,
    renewed: bool,
) -> None:
    """Check whether NAME is allowed to run a command.

    \b
    dkvctl access test web put config/db

    COMMAND is get, history, list, watch, put, add, delete, copy, move, lock or elect. It is not
    actually run. Exits with code 0 if allowed, and 4 if denied. Only admins can test the
    permissions of other clients.

    A revoked NAME is reported as denied, because the cluster does not know about certificates
    issued since the revocation. Add --renewed to test such a certificate.
    """
    if prefix:
        command += " --prefix"
    if command not in COMMAND_SPECS:
        raise click.UsageError("--prefix can only be used with delete and watch")
    spec = COMMAND_SPECS[command]
    if len(keys) != len(spec.usage.split()):
        raise click.UsageError(
            f"wrong number of arguments; usage: dkvctl access test NAME {command} {spec.usage}"
        )
    client_options = global_options.client_options()
    caller = load_caller_identity(client_options)
    if caller is not None and caller.certificate.name == name:
        role = role or caller.certificate.role
        # The caller is testing itself. If its certificate is revoked, the request below fails
        # anyway. Otherwise, any revocation of this name concerns other certificates.
        renewed = True
    else:
        _require_admin(client_options, "testing another client's permissions")
    with Client(**client_options) as client:
        decision = check_access(
            client, name, spec.build_operations(*keys), role=role, ignore_revocations=renewed
        )
    reason = decision.denial_reason
    record = {"name": name, "role": decision.role, "allowed": not reason, "reason": reason or None}
    print_result(global_options.output_format, record, f"no: {reason}" if reason else "yes")
    if decision.is_revoked:
        print_note("If the client has since received a new certificate or password, add --renewed.")
    elif decision.depends_on_assumed_role:
        print_note(f"This assumes that {name} has role writer. Use --role to test another role.")
    if reason:
        raise click.exceptions.Exit(Exit.FAILED)


# -- formatting ----------------------------------------------------------------------------------
def _get_permissions(rules: AccessList, name: str) -> list[_Permission]:
    return [_Permission(entry.prefix, entry.write) for entry in rules.names.get(name, ())]


def _is_restricted(rules: AccessList, name: str) -> bool:
    return rules.required or name in rules.names


def _format_roles(rules: AccessList, name: str) -> str:
    return ", ".join(rules.user_roles[name]) or "none"


def _describe_access(rules: AccessList, name: str) -> str:
    description = _describe_grants(rules, name)
    if name in rules.user_roles:
        roles = _format_roles(rules, name)
        return (
            f"with a dkv certificate, {description}; "
            f"the etcd user has its grants and these roles: {roles}"
        )
    return description


def _describe_grants(rules: AccessList, name: str) -> str:
    if not _is_restricted(rules, name):
        return f"{name} has no grants and is limited only by its role"
    permissions = _format_permissions(_get_permissions(rules, name))
    return f"{name} may {permissions}" if permissions else f"{name} has no access to any key"


def _describe_default_policy(rules: AccessList) -> str:
    if rules.required:
        return "Grants are required: only admins and clients with a grant can access keys."
    return "Grants are not required: clients that never had a grant are limited only by their role."


def _format_permissions(permissions: Iterable[_Permission]) -> str:
    return ", ".join(
        f"{_format_mode(write)} {_format_prefix(prefix)}" for prefix, write in permissions
    )


def _format_mode(write: bool) -> str:
    return "write" if write else "read"


def _format_prefix(prefix: bytes) -> str:
    return shlex.quote(escape(prefix)) if prefix else "all keys"
