"""An operation of a history, and the line that holds it (docs/correctness.md#a-history).

A line is a JSON object. Times are integers of any unit. Intervals include their ends, so equal
times are concurrent. `ret` null means an unknown outcome: the operation may have happened at any
later time, or never. Bytes are strings if they are UTF-8, otherwise {"base64": "..."}.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Any, NamedTuple

from dkv.errors import Misconfigured

OPS = ("get", "put", "append", "delete", "cas", "cap")


class Operation(NamedTuple):
    """What one client asked about one key, and the answer. A field that was not given is None.

    `revision` is the key's revision: for a get the one in the answer (0: absent), for a write the
    new one, for a condition that failed the one that the key has. `store` is the revision of the
    store when it answered.
    """

    op: str
    key: bytes
    call: int
    ret: int | None
    value: bytes | None = None  # what put, append, cap and cas write
    source: bytes | None = None  # `from`: the value that a cas requires; None: an absent key
    out: bytes | None = None  # the value that a get returned; None: an absent key
    ok: bool = True  # False: the condition was not met, so nothing was changed
    expected: int | None = None  # the revision that a cap or delete requires; 0: an absent key
    found: bool | None = None  # whether a delete found the key
    revision: int | None = None
    store: int | None = None
    client: int | str = 0
    node: str = ""

    @property
    def is_known(self) -> bool:
        return self.ret is not None

    @property
    def is_read_only(self) -> bool:
        """Whether it changed nothing, so that its answer only tells what the key was."""
        return self.op == "get" or not self.ok or self.found is False

    @property
    def is_blind_write(self) -> bool:
        """Whether it changes the key unconditionally, with an answer that does not tell what was
        there."""
        if self.op == "put":
            return self.expected is None
        return self.op == "delete" and self.expected is None and self.found is None


class InvalidLineError(Misconfigured):
    """A line that is not an operation. The text names the line."""


# -- reading -------------------------------------------------------------------------------------
def read_history(lines: Iterable[str]) -> list[Operation]:
    """Return the operations of a file. Empty lines are skipped. Raises `InvalidLineError`."""
    operations = []
    for number, line in enumerate(lines, 1):
        if line.strip():
            try:
                operations.append(read_line(line))
            except ValueError as error:
                raise InvalidLineError(f"line {number}: {error}") from None
    return operations


def read_line(line: str) -> Operation:
    """Return the operation of a line. Raises ValueError with a sentence."""
    try:
        fields = json.loads(line)
    except (ValueError, RecursionError):
        raise ValueError("it is not JSON") from None
    if type(fields) is not dict:
        raise ValueError("it is not a JSON object")
    op = fields.get("op")
    if op not in OPS:
        raise ValueError(f"`op` must be one of {', '.join(OPS)}")
    call = _read_int(fields, "call")
    ret = _read_int(fields, "ret")
    if call is None:
        raise ValueError("`call` is missing")
    if ret is not None and ret < call:
        raise ValueError(f"`ret` {ret} is before `call` {call}")
    key = _read_bytes(fields, "key")
    if key is None:
        raise ValueError("`key` is missing")
    operation = Operation(
        op,
        key,
        call,
        ret,
        value=_read_bytes(fields, "value"),
        source=_read_bytes(fields, "from"),
        out=_read_bytes(fields, "out"),
        ok=_read_bool(fields, "ok") is not False,
        expected=_read_revision(fields, "expected"),
        found=_read_bool(fields, "found"),
        revision=_read_revision(fields, "revision"),
        store=_read_revision(fields, "store"),
        client=_read_client(fields),
        node=str(fields.get("node", "")),
    )
    _validate(operation, fields)
    return operation


def _validate(operation: Operation, fields: dict[str, Any]) -> None:
    """Check the fields that each op needs. `ok` and answers are ignored if the outcome is
    unknown."""
    if operation.op in ("put", "append", "cas", "cap") and operation.value is None:
        raise ValueError(f"a {operation.op} needs `value`")
    if operation.op == "cap" and operation.expected is None:
        raise ValueError("a cap needs `expected`")
    if operation.op == "cas" and "from" not in fields:
        raise ValueError("a cas needs `from`")
    if operation.op == "get" and operation.is_known and "out" not in fields:
        raise ValueError("a get that was answered needs `out`")
    if operation.op in ("cas", "cap") and operation.is_known and _read_bool(fields, "ok") is None:
        raise ValueError(f"a {operation.op} that was answered needs `ok`")
    conditional = operation.op in ("cas", "cap") or operation.expected is not None
    if not operation.ok and operation.is_known and not conditional:
        raise ValueError(f"a {operation.op} without a condition cannot be `ok` false: leave it out")
    if operation.expected is not None and operation.op not in ("cap", "delete"):
        raise ValueError(f"a {operation.op} has no `expected`: a put with one is a cap")


def _read_int(fields: dict[str, Any], name: str) -> int | None:
    value = fields.get(name)
    if value is not None and type(value) is not int:
        raise ValueError(f"`{name}` must be a whole number")
    return value


def _read_revision(fields: dict[str, Any], name: str) -> int | None:
    value = _read_int(fields, name)
    if value is not None and value < 0:
        raise ValueError(f"`{name}` must not be negative")
    return value


def _read_bool(fields: dict[str, Any], name: str) -> bool | None:
    value = fields.get(name)
    if value is not None and type(value) is not bool:
        raise ValueError(f"`{name}` must be true or false")
    return value


def _read_client(fields: dict[str, Any]) -> int | str:
    value = fields.get("client", 0)
    if type(value) is not int and type(value) is not str:
        raise ValueError("`client` must be a number or a string")
    return value


def _read_bytes(fields: dict[str, Any], name: str) -> bytes | None:
    value = fields.get(name)
    if value is None:
        return None
    try:
        if type(value) is str:
            return value.encode()
        if type(value) is dict and list(value) == ["base64"] and type(value["base64"]) is str:
            return b64decode(value["base64"], validate=True)
    except ValueError:
        pass
    raise ValueError(f'`{name}` must be a string, or {{"base64": "..."}}')


# -- writing -------------------------------------------------------------------------------------
_REQUIRED_FIELDS = {
    "get": ("out",),
    "put": ("value",),
    "append": ("value",),
    "delete": (),
    "cas": ("from", "value", "ok"),
    "cap": ("expected", "value", "ok"),
}


def write_line(operation: Operation) -> str:
    """Return the line without its newline. Reading it gives the same operation."""
    fields = operation._asdict()
    fields["from"] = fields.pop("source")
    required = _REQUIRED_FIELDS[operation.op]
    line = {"client": operation.client, "op": operation.op, "key": _encode_bytes(operation.key)}
    for name in ("expected", "from", "value", "out", "found", "ok", "revision", "store", "node"):
        value = fields[name]
        is_set = value is not None and value != "" and not (name == "ok" and value)
        if is_set or name in required:
            line[name] = _encode_bytes(value) if isinstance(value, bytes) else value
    line["call"] = operation.call
    line["ret"] = operation.ret
    return json.dumps(line, ensure_ascii=True)


def _encode_bytes(value: bytes) -> Any:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(value).decode()}
