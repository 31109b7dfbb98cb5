"""The record of a client operation in a chaos run."""

from typing import TypedDict


class HistoryEntry(TypedDict, total=False):
    """One operation, in the JSON format of `dkv.linearizability.operation`.

    Attributes:
        client: The worker's id: 100 times the client's number, plus the worker's number.
        op: "get", "put", "delete" or "cap" (compare the key's revision and put).
        key: The key.
        value: The value to write, which is unique within a run.
        expected: The revision that a "cap" requires.
        call: When the request was sent, in microseconds.
        ret: When the response arrived, or None if the request failed or its outcome is unknown.
        ok: False if the condition of a "cap" failed.
        out: The value that a "get" returned, or None if the key did not exist.
        found: Whether a "delete" found the key.
        revision: The key's revision in the response.
        store: The store's revision in the response.
        code: The error code, if `ret` is None.
    """

    client: int
    op: str
    key: str
    value: str
    expected: int
    call: int
    ret: int | None
    ok: bool
    out: str | None
    found: bool
    revision: int
    store: int
    code: str
