"""The commands that a denial advises, which permit the request and as little else as possible."""

import re
from collections.abc import Iterable

from dkv._ids import personal_role
from dkv._limits import MAX_TXN_PARTS, MAX_VALUE_BYTES, RequestLimits
from dkv._packing import unpack
from dkv._prefixes import is_bare
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.scopes import KeyAccess, needed_access
from dkv._protocol.txn import decode_txn
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from dkv._text.advice import quote_argument

# The advice for a user who may not write any key, and whose request names none.
ADVICE_WITHOUT_KEYS = "An admin can allow it with `dkvctl access grant {name} --write PREFIX`"
_ADVICE_WITHOUT_KEYS_PATTERN = re.compile(ADVICE_WITHOUT_KEYS.format(name=r"(\S+)"))
_RAW_PREFIX_CAVEAT = (
    "That also opens every longer name. If only the folder is meant, "
    'end the request\'s prefix with "/" instead'
)
_MAX_GRANTS = 16
# A lock's key ends with a lease ID, so granting that key would not help the next attempt.
_LEASE_ID = re.compile(rb"(?<=/)[0-9a-f]{12,16}\Z")
# A recipe uses several prefixes under its name, so granting one would only lead to the next denial.
_RECIPE_SUBPREFIX = re.compile(
    rb"(?<=/)\.(?:(?P<lock>semaphore|rwlock)/|(?P<schedule>control)/|pause\Z"
    rb"|(?:jobs|queued|delayed|claims|attempts|names|reasons|dead-letters|idle|workers)/)"
)


def advise(name: str, missing: Iterable[KeyAccess]) -> str:
    """Return the advice with the commands that give the user `name` the missing access."""
    grants: list[KeyAccess] = []
    goal = "it"
    for access in missing:
        grant = _widen(access)
        if any(other.includes(grant) for other in grants):
            continue
        if len(grants) == _MAX_GRANTS:
            goal = "part of it"
            break
        match = _RECIPE_SUBPREFIX.search(access.start)
        if grant.write and match and not match["schedule"]:
            goal = "full use of this lock or queue"
        grants = [*(other for other in grants if not grant.includes(other)), grant]
    commands = _commands(name, grants)
    quoted = " and ".join(f"`dkvctl access {command}`" for command in commands)
    advice = f"An admin can allow {goal} with {quoted}"
    if any(is_bare(grant.start) and grant.end == end_of_prefix(grant.start) for grant in grants):
        return f"{advice}. {_RAW_PREFIX_CAVEAT}"
    return advice


def complete_advice(message: str, packed_op: bytes) -> str:
    """Put a write's keys into the denial of its session, which the node has sent without them."""
    match = _ADVICE_WITHOUT_KEYS_PATTERN.search(message)
    if match is None:
        return message
    validator = Validator(RequestLimits(MAX_VALUE_BYTES, MAX_TXN_PARTS), CURRENT_RELEASE.level)
    try:
        op = validator.parse(unpack(packed_op, use_list=False))
        request = decode_txn(op.body, validator) if isinstance(op, ops.Txn) else op
    except InvalidRequestError:
        return message
    # The client cannot tell which keys the user may read already, so it names them all.
    needed = [*needed_access(request)]
    if not any(access.write for access in needed):
        return message
    return message.replace(match[0], advise(match[1], needed))


def _widen(access: KeyAccess) -> KeyAccess:
    """Add the other keys of the lock or recipe that the keys belong to, if any."""
    match = _RECIPE_SUBPREFIX.search(access.start)
    # Whoever reads a lock's keys is about to acquire it. A queue can also just be looked at.
    write = access.write or bool(match and match["lock"])
    if match is None and access.write and access.end == access.start + b"\0":
        match = _LEASE_ID.search(access.start)
    if match is None:
        return access
    prefix = access.start[: match.start()]
    return KeyAccess(prefix, end_of_prefix(prefix), write)


def _commands(name: str, grants: list[KeyAccess]) -> list[str]:
    options: list[str] = []
    raw_options: list[str] = []
    role_commands = []
    for start, end, write in grants:
        option = "--write" if write else "--read"
        is_key = end == start + b"\0"
        if is_key and is_bare(start):
            options.append(f"{option} {quote_argument(start, 'KEY')}")
        elif end == end_of_prefix(start):
            chosen = raw_options if is_bare(start) or not start else options
            chosen.append(f"{option} {quote_argument(start, 'PREFIX')}")
        else:
            # `access grant` would take these keys as a prefix, which permits too much.
            keys = quote_argument(start, "KEY") + (
                "" if is_key else f" {quote_argument(end, 'END')}"
            )
            flags = "--write --" if write else "--"
            role_commands.append(f"role grant {flags} {personal_role(name)} {keys}")
    commands = [f"grant {name} {' '.join(options)}"] if options else []
    if raw_options:
        commands.append(f"grant {name} {' '.join(raw_options)} --raw-prefix")
    return commands + role_commands
