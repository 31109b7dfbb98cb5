"""`dkvctl access`: grant, remove, list and test permissions."""

import click
from msgspec.structs import asdict, replace

from dkv._errors import after_change
from dkv._ids import personal_role
from dkv._prefixes import is_bare, removed_ranges
from dkv._security.certificate import CLIENT_ROLES
from dkv._text.escaping import quote_key
from dkv._unix_time import format_timestamp
from dkv.client import AccessList, RangePermission, Revocation, User
from dkv.client._config.caller_identity import load_caller_identity
from dkv_actors.core.kv.access import BUILT_IN_ROLES
from dkv_cli.ctl.commands.access_roles import auth, describe_auth, role_group
from dkv_cli.ctl.commands.access_shared import (
    known_certificate_role,
    name_argument,
    print_remaining_certificate_role,
    print_user_access,
    read_all_rules,
    warn_about_certificate,
)
from dkv_cli.ctl.commands.access_users import user_group
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.ctl.raw_prefix import as_name, raw_prefix_option, refuse_empty_prefix
from dkv_cli.entry_point import LazyCommand
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, print_rows
from dkv_cli.parameter_types import BYTES
from dkv_services.admin.access_check import COMMAND_SPECS, AccessDecision, check_access
from dkv_services.admin.access_rules import (
    assigned_roles,
    describe_permission,
    find_wider_roles,
    role_permissions,
)
from dkv_services.formatting.json_values import JsonObject

Prefixes = tuple[bytes, ...]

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
_COLUMNS = ("kind", "name", "details", "author", "time")


@click.group(cls=CtlGroup)
def access() -> None:
    """Manage users, roles and permissions.

    A certificate or password proves a user's name. Users have roles, and roles permit reading or
    writing keys. Permissions add up, and everything else is denied. A certificate may carry one of
    the built-in roles in addition: reader, writer, backup or admin. If a private key is
    compromised, use `dkvctl certs revoke`.
    """


access.add_command(user_group)
access.add_command(role_group)
access.add_command(auth)
access.add_command(
    LazyCommand(
        "reset",
        "Delete all users, roles and unrecorded revocations, to remove an intruder.",
        "dkv_cli.ctl.commands.certs_revoke",
    )
)


# -- changes -------------------------------------------------------------------------------------
@access.command()
@name_argument
@_read_option
@_write_option
@raw_prefix_option
@click.pass_obj
def grant(
    global_options: GlobalOptions, name: str, read: Prefixes, write: Prefixes, raw_prefix: bool
) -> None:
    """Grant NAME read or write access to key prefixes.

    Adds permissions to the personal role @NAME, and creates the user if necessary. A PREFIX that
    ends in a letter, a digit or a character outside ASCII stands for that key and its folder:
    apps/web grants apps/web and apps/web/, but not apps/webshop. For all keys, give ''
    and --raw-prefix.
    """
    if not read and not write:
        raise click.UsageError("specify --read PREFIX or --write PREFIX")
    for prefix in (*read, *write):
        refuse_empty_prefix(prefix, raw_prefix, "grant")
    read = tuple(as_name(prefix, raw_prefix) for prefix in read)
    write = tuple(as_name(prefix, raw_prefix) for prefix in write)
    with global_options.client() as client:
        before = client.access.rules(consistency="linearizable")
        changed = client.access.grant(name, read=read, write=write)
        with after_change("granting the prefixes" if changed else ""):
            after = client.access.rules(consistency="linearizable")
    print_user_access(global_options, after, name, changed)
    for bare_name in filter(is_bare, dict.fromkeys((*read, *write))):
        print_note(
            f"Took {quote_key(bare_name)} as that key and the folder "
            f"{quote_key(bare_name + b'/')}. For every key that begins like that, add --raw-prefix."
        )
    wider_roles = {
        role
        for prefix in (*read, *write)
        for role in find_wider_roles(before, name, prefix, write=prefix in write)
    }
    for role in sorted(wider_roles):
        is_personal = role == personal_role(name)
        command = f"remove {name} PREFIX" if is_personal else f"role unassign {role} {name}"
        print_note(
            f"warning: {name} already has wider access through the role {role}, and keeps it. "
            f"To take it away, run `dkvctl access {command}`."
        )
    if certificate_role := known_certificate_role(global_options, after, name):
        warn_about_certificate(after, name, certificate_role)


@access.command()
@name_argument
@click.argument("prefixes", metavar="[PREFIX]…", type=BYTES, nargs=-1)
@raw_prefix_option
@click.pass_obj
def remove(global_options: GlobalOptions, name: str, prefixes: Prefixes, raw_prefix: bool) -> None:
    """Remove some or all prefixes that were granted to NAME.

    Without PREFIX, removes the whole personal role @NAME. NAME keeps its other roles, and the
    command prints what they permit. If any PREFIX was not granted, or nothing was, the command
    removes nothing and exits with code 3.

    A PREFIX such as apps/web removes that key, the folder apps/web/ and the raw prefix apps/web.
    With --raw-prefix, it removes only the last.
    """
    prefixes = tuple(as_name(prefix, raw_prefix) for prefix in prefixes)
    with global_options.client() as client:
        _require_granted(read_all_rules(client, "removing permissions"), name, prefixes)
        changed = client.access.remove(name, prefixes) if prefixes else client.access.remove(name)
        with after_change("removing the prefixes" if changed else ""):
            rules = client.access.rules(consistency="linearizable")
    print_user_access(global_options, rules, name, changed)
    print_remaining_certificate_role(global_options, rules, name)


def _require_granted(rules: AccessList, name: str, prefixes: Prefixes) -> None:
    granted = {(row.start, row.end) for row in role_permissions(rules, personal_role(name))}
    missing = [prefix for prefix in prefixes if granted.isdisjoint(removed_ranges(prefix))]
    if missing or not granted:
        subject = ", ".join(map(quote_key, missing)) or "any prefix"
        raise CommandError(
            f"nothing was removed: {name} was not granted {subject} directly; "
            f"see `dkvctl access list {name}`. To take away a role, run "
            f"`dkvctl access role unassign ROLE {name}`",
            Exit.NOT_FOUND,
        )


# -- list ----------------------------------------------------------------------------------------
@access.command(name="list")
@click.argument("name", required=False)
@click.pass_obj
def list_access(global_options: GlobalOptions, name: str | None) -> None:
    """List users, roles and revocations.

    With NAME, shows only the entries for that user. Clients without the admin role see only their
    own entries.
    """
    caller = load_caller_identity(global_options.client_options())
    with global_options.client() as client:
        if caller is None or name in (None, caller.certificate.name):
            rules = client.access.rules()
        else:
            rules = read_all_rules(client, "listing another user's permissions")
    if name is not None:
        rules = replace(
            rules,
            users=tuple(user for user in rules.users if user.name == name),
            roles={
                role: rules.roles[role]
                for role in assigned_roles(rules, name)
                if role in rules.roles
            },
            revoked=tuple(revocation for revocation in rules.revoked if revocation.name == name),
        )
    if global_options.output_format in ("json", "jsonl"):
        print_result(global_options.output_format, _rules_to_json(rules), "")
        return
    if rows := _rules_to_rows(rules):
        print_rows(global_options.output_format, rows, _COLUMNS)
    else:
        print_note("No users, roles or revocations.")
    print_note(
        "Roles that certificates carry apply in addition; see `dkvctl certs show CA_DIR/*.cert`."
    )
    if rules.auth_enabled:
        print_note(describe_auth(is_enabled=True))


def _rules_to_json(rules: AccessList) -> JsonObject:
    return {
        "caller_roles": rules.caller_roles,
        "auth_enabled": rules.auth_enabled,
        "roles": [
            {"name": name, "permissions": [asdict(entry) for entry in permissions]}
            for name, permissions in rules.roles.items()
        ],
        "revoked": [
            {
                "name": revocation.name,
                "serial": revocation.serial,
                "until_ms": revocation.until * 1_000,
                "key": revocation.public_key.hex() or None,
                "author": revocation.author,
                "timestamp_ms": revocation.timestamp_ms,
            }
            for revocation in rules.revoked
        ],
        "users": [
            {
                "name": user.name,
                "roles": user.roles,
                # Only admins receive password hashes.
                "has_password": bool(user.password) if rules.is_admin else None,
                "author": user.author,
                "timestamp_ms": user.timestamp_ms,
            }
            for user in rules.users
        ],
    }


def _rules_to_rows(rules: AccessList) -> list[JsonObject]:
    rows = []
    for user in rules.users:
        details = "roles: " + (", ".join(user.roles) or "none")
        if user.password:
            details += "; has a password"
        rows.append(_build_row("user", user.name, details, user))
    for role, permissions in rules.roles.items():
        rows += [_build_row("role", role, describe_permission(row), row) for row in permissions]
        if not permissions:
            rows.append(_build_row("role", role, "no permissions", None))
    for revocation in rules.revoked:
        details = f"certificates issued up to {format_timestamp(revocation.serial)}"
        rows.append(_build_row("revoked", revocation.name, details, revocation))
    return rows


def _build_row(
    kind: str, name: str, details: str, rule: User | RangePermission | Revocation | None
) -> JsonObject:
    author = rule.author if rule else ""
    time = format_timestamp(rule.timestamp_ms) if rule and rule.timestamp_ms else ""
    return {"kind": kind, "name": name, "details": details, "author": author, "time": time}


# -- test ----------------------------------------------------------------------------------------
@access.command(name="test")
@name_argument
@click.argument(
    "command",
    type=click.Choice([name for name in COMMAND_SPECS if " " not in name]),
    metavar="COMMAND",
)
@click.argument("keys", metavar="KEY…", type=BYTES, nargs=-1, required=True)
@click.option("--prefix", is_flag=True, help="Treat KEY as a prefix (delete and watch only).")
@click.option("--single-key", is_flag=True, help="Treat KEY as one key (copy and move only).")
@click.option(
    "--certificate-role",
    type=click.Choice(CLIENT_ROLES),
    help="The role that NAME's certificate carries; client means none, as for all etcd clients.  "
    "[default: that of your own certificate or the one in the CA directory, or else none]",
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
    single_key: bool,
    certificate_role: str | None,
    renewed: bool,
) -> None:
    """Check whether NAME may run a command, and by which role.

    \b
    dkvctl access test web put config/db

    COMMAND is get, history, list, watch, put, add, delete, copy, move, lock or elect. It is not
    actually run. Exits with code 0 if allowed, and 4 if denied. Only admins can test the
    permissions of other clients.

    A revoked NAME is reported as denied, unless the CA directory has a newer certificate or you add
    --renewed.
    """
    if prefix:
        command += " --prefix"
    if single_key:
        command += " --single-key"
    if command not in COMMAND_SPECS:
        raise click.UsageError(
            "--prefix can only be used with delete and watch, and --single-key with copy and move"
        )
    spec = COMMAND_SPECS[command]
    if len(keys) != len(spec.usage.split()):
        raise click.UsageError(
            f"wrong number of arguments; usage: dkvctl access test NAME {command} {spec.usage}"
        )
    caller = load_caller_identity(global_options.client_options())
    with global_options.client() as client:
        if caller is not None and caller.certificate.name == name:
            role = certificate_role or caller.certificate.role
            # If the caller's own certificate is revoked, the request below fails anyway.
            # Otherwise, any revocation of this name concerns other certificates.
            renewed = True
        else:
            rules = read_all_rules(client, "testing another user's permissions")
            known_role = known_certificate_role(global_options, rules, name)
            role = certificate_role or known_role or ""
            renewed |= known_role is not None
        role = role if role in BUILT_IN_ROLES else ""
        operations = spec.build_operations(*keys)
        decision = check_access(
            client, name, operations, certificate_role=role, ignore_revocations=renewed
        )
    _print_decision(global_options.output_format, name, role, decision)
    if decision.is_revoked:
        print_note("If the client has since received a new certificate or password, add --renewed.")
    elif certificate_role is None:
        carried = f"the role {role}" if role else "no role"
        print_note(f"This assumes a certificate that carries {carried}; see --certificate-role.")
    if decision.denial_reason:
        raise click.exceptions.Exit(Exit.FAILED)


def _print_decision(
    output_format: str, name: str, certificate_role: str, decision: AccessDecision
) -> None:
    reason = decision.denial_reason
    record = {
        "name": name,
        "certificate_role": certificate_role or None,
        "allowed": not reason,
        "roles": decision.roles,
        "message": reason or None,
    }
    noun = "role" if len(decision.roles) == 1 else "roles"
    text = f"no: {reason}" if reason else f"yes ({noun} {', '.join(decision.roles)})"
    print_result(output_format, record, text)
