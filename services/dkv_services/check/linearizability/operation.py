"""The operations of a history, and their JSON Lines format (see docs/correctness.md).

Times are integers in any unit. Intervals are closed, so operations whose times touch are
concurrent. Bytes are stored as a string if they are UTF-8, and otherwise as {"base64": "..."}.

Five fields of `RecordedOp` have shorter names in JSON: "call" (`call_time`), "ret" (`return_time`),
"from" (`expected_value`), "out" (`read_value`) and "store" (`store_revision`).
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Any, NamedTuple

from dkv._errors import Misconfigured

OPS = ("get", "put", "append", "delete", "cas", "cap")


class RecordedOp(NamedTuple):
    """A request for one key, with its response. Fields that were not recorded are None.

    Attributes:
        op: One of `OPS`. "cas" (compare-and-set) is conditional on the key's value, and "cap"
            (compare-and-put) on its revision.
        key: The key.
        call_time: When the client invoked the operation.
        return_time: When the operation returned. None means that the outcome is unknown: the
            operation may take effect at any later time, or never.
        value: The value to write or append.
        expected_value: The value that a "cas" expects, or None for an absent key.
        read_value: The value that a "get" returned, or None for an absent key.
        ok: False if the condition failed, so that nothing changed.
        expected: The revision that a "cap" or "delete" expects, or 0 for an absent key.
        found: Whether a "delete" found the key.
        revision: The new revision for a write. For a "get" or a failed condition, the key's current
            revision, or 0 if the key is absent.
        store_revision: The revision of the whole store in the response.
        client: The client's id.
        node: The node that responded.
    """

    op: str
    key: bytes
    call_time: int
    return_time: int | None
    value: bytes | None = None
    expected_value: bytes | None = None
    read_value: bytes | None = None
    ok: bool = True
    expected: int | None = None
    found: bool | None = None
    revision: int | None = None
    store_revision: int | None = None
    client: int | str = 0
    node: str = ""

    @property
    def is_known(self) -> bool:
        """Whether the outcome is known, because the client received a response."""
        return self.return_time is not None

    @property
    def is_read_only(self) -> bool:
        """Whether this is a "get", a failed conditional write, or a "delete" of an absent key."""
        return self.op == "get" or not self.ok or self.found is False

    @property
    def is_blind_write(self) -> bool:
        """Whether this is a write that neither depends on nor reveals the previous value."""
        if self.op == "put":
            return self.expected is None
        return self.op == "delete" and self.expected is None and self.found is None


class InvalidLineError(Misconfigured):
    """A line of a history is not a valid operation. The message includes the line number."""


# -- reading -------------------------------------------------------------------------------------
def read_history(lines: Iterable[str]) -> list[RecordedOp]:
    """Parse the lines of a history file, skipping blank lines.

    Raises:
        InvalidLineError: A line is not a valid operation.
    """
    operations = []
    for number, line in enumerate(lines, 1):
        if line.strip():
            try:
                operations.append(read_line(line))
            except ValueError as error:
                raise InvalidLineError(f"line {number}: {error}") from None
    return operations


def read_line(line: str) -> RecordedOp:
    """Parse one operation.

    Raises:
        ValueError: The line is not a valid operation.
    """
    try:
        fields = json.loads(line)
    except ValueError, RecursionError:
        raise ValueError("invalid JSON") from None
    if type(fields) is not dict:
        raise ValueError("expected a JSON object")
    op = fields.get("op")
    if op not in OPS:
        raise ValueError(f"`op` must be one of {', '.join(OPS)}")
    call_time = _read_int(fields, "call")
    return_time = _read_int(fields, "ret")
    if call_time is None:
        raise ValueError("required field `call` is missing")
    if return_time is not None and return_time < call_time:
        raise ValueError(
            f"response time (`ret` {return_time}) is before request time (`call` {call_time})"
        )
    key = _read_bytes(fields, "key")
    if key is None:
        raise ValueError("required field `key` is missing")
    operation = RecordedOp(
        op,
        key,
        call_time,
        return_time,
        value=_read_bytes(fields, "value"),
        expected_value=_read_bytes(fields, "from"),
        read_value=_read_bytes(fields, "out"),
        ok=_read_bool(fields, "ok") is not False,
        expected=_read_revision(fields, "expected"),
        found=_read_bool(fields, "found"),
        revision=_read_revision(fields, "revision"),
        store_revision=_read_revision(fields, "store"),
        client=_read_client(fields),
        node=str(fields.get("node", "")),
    )
    _validate(operation, fields)
    return operation


def _validate(operation: RecordedOp, fields: dict[str, Any]) -> None:
    """Check for required fields. Response fields are optional if the outcome is unknown."""
    if operation.op in ("put", "append", "cas", "cap") and operation.value is None:
        raise ValueError(f"operation `{operation.op}` requires the field `value`")
    if operation.op == "cap" and operation.expected is None:
        raise ValueError("operation `cap` requires the field `expected`")
    if operation.op == "cas" and "from" not in fields:
        raise ValueError("operation `cas` requires the field `from`")
    if operation.op == "get" and operation.is_known and "out" not in fields:
        raise ValueError("a completed `get` operation requires the field `out`")
    if operation.op in ("cas", "cap") and operation.is_known and _read_bool(fields, "ok") is None:
        raise ValueError(f"a completed `{operation.op}` operation requires the field `ok`")
    conditional = operation.op in ("cas", "cap") or operation.expected is not None
    if not operation.ok and operation.is_known and not conditional:
        raise ValueError(
            f"the field `ok` cannot be false for an unconditional `{operation.op}` operation; "
            "omit rejected operations from the history"
        )
    if operation.expected is not None and operation.op not in ("cap", "delete"):
        raise ValueError(
            f"operation `{operation.op}` does not accept the field `expected`; use `cap` for a "
            "put with an expected revision"
        )


def _read_int(fields: dict[str, Any], name: str) -> int | None:
    value = fields.get(name)
    if value is not None and type(value) is not int:
        raise ValueError(f"`{name}` must be an integer")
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
        raise ValueError("the field `client` must be a number or a string")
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


def write_line(operation: RecordedOp) -> str:
    """Serialize an operation, without a newline. This is the inverse of `read_line`."""
    fields = operation._asdict()
    fields["from"] = operation.expected_value
    fields["out"] = operation.read_value
    fields["store"] = operation.store_revision
    required = _REQUIRED_FIELDS[operation.op]
    line = {"client": operation.client, "op": operation.op, "key": _encode_bytes(operation.key)}
    for name in ("expected", "from", "value", "out", "found", "ok", "revision", "store", "node"):
        value = fields[name]
        is_set = value is not None and value != "" and not (name == "ok" and value)
        if is_set or name in required:
            line[name] = _encode_bytes(value) if isinstance(value, bytes) else value
    line["call"] = operation.call_time
    line["ret"] = operation.return_time
    return json.dumps(line, ensure_ascii=True)


def _encode_bytes(value: bytes) -> Any:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(value).decode()}
