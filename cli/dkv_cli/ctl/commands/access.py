"""`dkvctl access`: grant and remove rights on prefixes, set users, list all, and try it out."""

import shlex
import sys
from collections.abc import Callable, Iterable
from typing import Any

import click

from dkv.admin.identity import load_caller_identity
from dkv.client import AccessList, Client, Grant, User
from dkv.client.lock_contenders import contender_key
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import escape, format_timestamp
from dkv.ids import check_name
from dkv.kv.access import access_from_dict
from dkv.limits import INT_MAX, MAX_PASSWORD_BYTES
from dkv.messages.entries import Caller
from dkv.protocol.ops import OPERATIONS, from_wire
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import RawOp, Role
from dkv.security.certificate import CLIENT_ROLES
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, print_rows
from dkv_cli.parameter_types import BYTES

Right = tuple[bytes, bool]  # a prefix, and whether it may be written
Prefixes = tuple[bytes, ...]

_NAME = click.argument("name", callback=lambda _ctx, _param, name: check_name(name, "NAME"))
_READ = click.option(
    "--read",
    type=BYTES,
    multiple=True,
    metavar="PREFIX",
    help="Reading and watching the keys with this prefix. Can be given several times.",
)
_WRITE = click.option(
    "--write",
    type=BYTES,
    multiple=True,
    metavar="PREFIX",
    help="Reading and changing the keys with this prefix. Can be given several times.",
)
_COLUMNS = ("name", "access", "what", "author", "time")


@click.group(cls=CtlGroup)
def access() -> None:
    """Say who may read and write which keys.

    A grant lets the certificates of a name read or write the keys with a prefix. A name that has
    had a grant may do only what its grants and its role both allow. Any other name has what its
    role gives, until `dkvctl access require on`. Admins are never restricted, and only they can
    change grants. For a stolen key, use `dkvctl certs revoke`.
    """


# -- changes -------------------------------------------------------------------------------------
@access.command()
@_NAME
@_READ
@_WRITE
@click.pass_obj
def grant(global_options: GlobalOptions, name: str, read: Prefixes, write: Prefixes) -> None:
    """Let NAME read or write the keys with these prefixes.

    From its first grant on, NAME may use no other keys. A prefix usually ends with a slash:
    apps/web would also cover apps/webshop. The empty prefix '' covers all keys.
    """
    if not read and not write:
        raise click.UsageError("give --read PREFIX or --write PREFIX")
    with global_options.client() as kv:
        before = kv.access(consistency="linearizable")
        changed = kv.access_grant(name, read=read, write=write)
        _show_name(
            global_options.output_format, kv.access(consistency="linearizable"), name, changed
        )
    if name not in before.names and not before.required:
        print_note(
            f"This is the first grant of {name}: unless it is an admin, it can use no other keys."
        )


@access.command()
@_NAME
@_READ
@_WRITE
@click.option(
    "--forget",
    is_flag=True,
    help="Remove the name itself: it has what its role gives again, unless grants are required.",
)
@click.pass_obj
def remove(
    global_options: GlobalOptions, name: str, read: Prefixes, write: Prefixes, forget: bool
) -> None:
    """Remove these grants of NAME, or all of them if none is named.

    A name whose last grant is removed may do nothing. Its watches end, and its leases expire.
    Exits with 3, and removes nothing, if NAME lacks one of these grants.
    """
    rights = [(prefix, False) for prefix in read] + [(prefix, True) for prefix in write]
    if forget and rights:
        raise click.UsageError("--forget excludes --read and --write: it removes all grants")
    options = global_options.client_options()
    _check_admin(options, "removing grants")
    with Client(**options) as kv:
        before = kv.access(consistency="linearizable")
        held = {each[:2] for each in before.names.get(name, ())}
        if missing := [each for each in rights if each not in held]:
            message = f"there is no grant to {_words(missing)}: {_sentence(before, name)}"
            raise CommandError(f"nothing was removed, because {message}", Exit.NOT_FOUND)
        if forget and name not in before.names:
            raise CommandError(f"nothing was removed: {_sentence(before, name)}", Exit.NOT_FOUND)
        if forget:
            changed = kv.access_forget(name)
        else:
            changed = kv.access_remove(name, read=read or None, write=write or None)
        after = kv.access(consistency="linearizable")
    _show_name(global_options.output_format, after, name, changed)
    if name not in before.names:
        print_note(
            f"warning: {name} had no grants. If you mistyped the name, undo this with --forget."
        )
    for prefix, _write in rights:
        if left := [x[:2] for x in after.names.get(name, ()) if prefix.startswith(x.prefix)]:
            print_note(
                f"warning: {_quoted(prefix)} is still covered, by the grant to {_words(left)}"
            )


@access.command()
@click.argument("state", metavar="on|off", type=click.Choice(("on", "off")))
@click.pass_obj
def require(global_options: GlobalOptions, state: str) -> None:
    """Set whether a name needs grants to do anything.

    With on, a name without grants may use no key; give the grants first. With off, it has what its
    role gives, as in a new cluster. Admins are never restricted.
    """
    with global_options.client() as kv:
        changed = kv.access_require(state == "on")
        now = kv.access(consistency="linearizable")
    names = [name for name, grants in now.names.items() if grants]
    message = _others(now)
    if now.required:
        message += f"\nNames with grants: {', '.join(names) or 'none; only admins can use keys'}."
    print_result(
        global_options.output_format, {"required": now.required, "changed": changed}, message
    )


@access.command()
@_NAME
@click.option(
    "--role",
    type=click.Choice(CLIENT_ROLES),
    help="What the user may do: read; also write; or also compact and see all users.  "
    "[default: as before]",
)
@click.option(
    "--password/--no-password",
    default=None,
    help="Ask for a password, or read it from standard input if that is no terminal; or take the "
    "password away.  [default: as before]",
)
@click.option("--remove", is_flag=True, help="Remove the user. The name keeps its grants.")
@click.pass_obj
def user(
    global_options: GlobalOptions, name: str, role: str | None, password: bool | None, remove: bool
) -> None:
    """Let NAME use the etcd port, or change or remove this user.

    \b
    dkvctl access user patroni --role writer --password

    A user shows a password, or a certificate of `dkvctl certs etcd NAME`. It has the grants of
    NAME, and is the author of its writes. A new password ends the tokens of the old one.
    """
    if remove and (role or password is not None):
        raise click.UsageError("--remove excludes --role, --password and --no-password")
    if not (remove or role or password is not None):
        raise click.UsageError("give --role ROLE, --password, --no-password or --remove")
    options = global_options.client_options()
    _check_admin(options, "changing users")
    with Client(**options) as kv:
        old = _user(kv, name)
        if old is None and not role:
            advice = "" if remove else ": give --role ROLE to add it"
            raise CommandError(f"there is no user {name}{advice}", Exit.NOT_FOUND)
        role = "" if remove else role or (old.role if old else "")
        hashed = _ask_password() if password else None if password is None else ""
        changed = kv.access_user(name, role, hashed)
        now = _user(kv, name)
    has_password = bool(now and now.password)
    record = {"name": name, "role": role or None, "has_password": has_password, "changed": changed}
    words = f"has the role {role}, and {_shows(has_password)}" if role else "is removed"
    print_result(
        global_options.output_format,
        record,
        f"the user {name} {words}" + ("" if changed else " (unchanged)"),
    )
    if remove:
        print_note(
            f"If a certificate of {name} was stolen, also type `dkvctl certs revoke {name}`."
        )
    if load_caller_identity(options) is None:
        print_note(
            "warning: the nodes of this cluster are insecure, so their etcd ports ask for no user"
        )


def _user(kv: Client, name: str) -> User | None:
    return next((x for x in kv.access(consistency="linearizable").users if x.name == name), None)


def _ask_password() -> str:
    """Return the hash of a new password."""
    from dkv.etcd.auth.passwords import hash_password  # it loads asyncio

    if sys.stdin.isatty():
        typed = click.prompt("New password", hide_input=True, confirmation_prompt=True, err=True)
        password = typed.encode(errors="surrogateescape")
    else:
        password = sys.stdin.buffer.readline(MAX_PASSWORD_BYTES + 2).rstrip(b"\r\n")
    text = password.decode(errors="ignore")
    if not 0 < len(password) <= MAX_PASSWORD_BYTES or text.encode() != password:
        raise click.UsageError(
            f"a password is one line of UTF-8, of 1 to {MAX_PASSWORD_BYTES} bytes"
        )
    return hash_password(text)


def _shows(has_password: bool) -> str:
    return f"shows {'its password or ' if has_password else ''}a certificate"


def _show_name(form: str, now: AccessList, name: str, changed: bool) -> None:
    record = {
        "name": name,
        "changed": changed,
        "restricted": now.required or name in now.names,
        "grants": [each._asdict() for each in now.names.get(name, ())],
    }
    print_result(form, record, _sentence(now, name) + ("" if changed else " (unchanged)"))


def _check_admin(options: dict[str, Any], what: str) -> None:
    """Raise `Ended` unless the caller is an admin. Others are told only their own grants, so they
    would take every other name for one without grants."""
    own = load_caller_identity(options)
    if own is not None and own.certificate.role != "admin":
        who = f"{own.certificate.name} has the role {own.certificate.role}"
        raise CommandError(f"{who}; {what} needs admin", Exit.DENIED)


# -- list ----------------------------------------------------------------------------------------
@access.command(name="list")
@click.argument("name", required=False)
@click.pass_obj
def list_access(global_options: GlobalOptions, name: str | None) -> None:
    """List the grants, users and revocations of all names, or of NAME.

    Only an admin sees those of other names.
    """
    options = global_options.client_options()
    own = load_caller_identity(options)
    if own is not None and name not in (None, own.certificate.name):
        _check_admin(options, "listing another name")
    with Client(**options) as kv:
        now = kv.access()
    names = {each: grants for each, grants in now.names.items() if name in (None, each)}
    revoked: list[JsonObject] = [
        each._asdict() | {"key": each.key.hex() or None}
        for each in now.revoked
        if name in (None, each.name)
    ]
    listed = [{"name": x, "grants": [each._asdict() for each in names[x]]} for x in names]
    is_admin = own is None or own.certificate.role == "admin"  # others are not told of passwords
    users: list[JsonObject] = [
        {"name": x.name, "role": x.role, "has_password": bool(x.password) if is_admin else None}
        | {"author": x.author, "wall": x.wall}
        for x in now.users
        if name in (None, x.name)
    ]
    if global_options.output_format in ("json", "jsonl"):
        record = {"required": now.required, "names": listed, "revoked": revoked, "users": users}
        print_result(global_options.output_format, record, "")
        return
    rows = [row for each, grants in names.items() for row in _rows(each, grants)]
    for each in users:
        what = each["role"] + (", with a password" if each["has_password"] else "")
        rows.append(
            _row(each["name"], "user", what, each["author"], format_timestamp(each["wall"]))
        )
    for each in revoked:
        what = f"certificates made until {format_timestamp(each['serial'])}"
        rows.append(
            _row(each["name"], "revoked", what, each["author"], format_timestamp(each["wall"]))
        )
    if rows:
        print_rows(
            global_options.output_format, sorted(rows, key=lambda row: row["name"]), _COLUMNS
        )
    print_note(_others(now))


def _rows(name: str, grants: tuple[Grant, ...]) -> list[JsonObject]:
    return [
        _row(name, _verb(write), prefix or "(all keys)", author, format_timestamp(wall))
        for prefix, write, author, wall in grants
    ] or [_row(name, "none", "", "", "")]


def _row(*cells: str | bytes) -> JsonObject:
    return dict(zip(_COLUMNS, cells, strict=True))


# -- test ----------------------------------------------------------------------------------------
def _range(name: str, prefix: bytes) -> RawOp:
    return name, prefix, end_of_prefix(prefix)


def _contend(name: bytes) -> list[RawOp]:
    return [("put", contender_key(name, 1), b""), _range("list", name + b"/")]


# By command: its arguments, and the operations that it sends.
_COMMANDS: dict[str, tuple[str, Callable[..., list[RawOp]]]] = {
    "get": ("KEY", lambda key: [("get", key)]),
    "history": ("KEY", lambda key: [("history", key)]),
    "list": ("PREFIX", lambda prefix: [_range("list", prefix)]),
    "watch": ("KEY", lambda key: [("watch", key, key + b"\0")]),
    "watch --prefix": ("PREFIX", lambda prefix: [_range("watch", prefix)]),
    "put": ("KEY", lambda key: [("put", key, b"")]),
    "add": ("KEY", lambda key: [("add", key)]),
    "delete": ("KEY", lambda key: [("delete", key)]),
    "delete --prefix": ("PREFIX", lambda prefix: [_range("delete_range", prefix)]),
    "copy": ("PREFIX TO", lambda prefix, to: [("copy", prefix, to)]),
    "move": ("PREFIX TO", lambda prefix, to: [("copy", prefix, to, True)]),
    "lock": ("LOCK", _contend),
    "elect": ("ELECTION", _contend),
}


@access.command(name="test")
@_NAME
@click.argument(
    "command", type=click.Choice([x for x in _COMMANDS if " " not in x]), metavar="COMMAND"
)
@click.argument("keys", metavar="KEY…", type=BYTES, nargs=-1, required=True)
@click.option("--prefix", is_flag=True, help="For delete and watch: KEY is a prefix.")
@click.option(
    "--role",
    type=click.Choice(CLIENT_ROLES),
    help="The role in the certificate of NAME, which the cluster does not know.  "
    "[default: yours for your own name, that of a user, or else writer]",
)
@click.option(
    "--renewed",
    is_flag=True,
    help="NAME was revoked, and has got a new certificate or password since.",
)
@click.pass_obj
def try_out(
    global_options: GlobalOptions,
    name: str,
    command: str,
    keys: Prefixes,
    prefix: bool,
    role: str | None,
    renewed: bool,
) -> None:
    """Say whether NAME may do a COMMAND of dkvctl, without doing it.

    \b
    dkvctl access test web put config/db

    COMMAND is get, history, list, watch, put, add, delete, copy, move, lock or elect. Exits with 0
    for yes, and with 4 for no. Only an admin can test other names than its own.

    For a name that was revoked, the answer is no. The cluster does not know which certificates were
    made since: add --renewed to test such a one.
    """
    typed = f"{command} --prefix" if prefix else command
    if typed not in _COMMANDS:
        raise click.UsageError("--prefix is only for delete and watch")
    usage, make = _COMMANDS[typed]
    if len(keys) != len(usage.split()):
        raise click.UsageError(f"write: dkvctl access test NAME {typed} {usage}")
    options = global_options.client_options()
    own = load_caller_identity(options)
    if own is not None and own.certificate.name == name:
        # or the cluster would not answer
        role = role or own.certificate.role
        renewed = True
    else:
        _check_admin(options, "testing another name")
    with Client(**options) as kv:
        rules = access_from_dict(kv.execute("access"))
    role = role or rules.user_role(name) or None
    caller = Caller(name, role == "admin", INT_MAX, b"")  # with a certificate that is not revoked
    objections = (
        f"{name} has the role reader; {op[0]} needs writer"
        if role == "reader" and OPERATIONS[op[0]].role > Role.READER
        else rules.denial_reason(caller, from_wire(op))
        for op in make(*keys)
    )
    why = next(filter(None, objections), "")
    serials = [each.serial for each in rules.revoked if each.name == name and not renewed]
    if serials:
        why = f"the certificates of {name} made until {format_timestamp(max(serials))} are revoked"
    record = {"name": name, "role": role or "writer", "allowed": not why, "reason": why or None}
    print_result(global_options.output_format, record, f"no: {why}" if why else "yes")
    if serials:
        print_note("To test a newer certificate or password, add --renewed.")
    elif role is None and (why or OPERATIONS[make(*keys)[0][0]].role > Role.READER):
        print_note(f"This holds if {name} has the role writer; for another one, add --role.")
    if why:
        raise click.exceptions.Exit(Exit.UNMET)


# -- words ---------------------------------------------------------------------------------------
def _sentence(now: AccessList, name: str) -> str:
    if name not in now.names and not now.required:
        return f"{name} has no grants, and may do all that its role allows"
    return f"{name} may {_words(each[:2] for each in now.names.get(name, ())) or 'do nothing'}"


def _others(now: AccessList) -> str:
    if now.required:
        return "Grants are required: a name without any may use no key, unless it is an admin."
    return "Grants are not required: a name that never had one may do all that its role allows."


def _words(rights: Iterable[Right]) -> str:
    return ", ".join(f"{_verb(write)} {_quoted(prefix)}" for prefix, write in rights)


def _verb(write: bool) -> str:
    return "write" if write else "read"


def _quoted(prefix: bytes) -> str:
    return shlex.quote(escape(prefix)) if prefix else "all keys"
