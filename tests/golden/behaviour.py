"""Replays the inputs recorded in this directory's *.jsonl files against the current code.

Replicas of different releases share a cluster, so they must agree on every byte. Each line of a
file has an input and the `expected` output. Bytes are stored as hex, long ones compressed.

    peer_messages.jsonl   a frame, the fields that it decodes to, and its bytes when encoded again
    log.jsonl             log entries with state hashes and responses, and reads between them
    validation.jsonl      an operation, and whether it is valid

`make regenerate` records the outputs again. They may change only if you have added inputs, reworded
an error message, or changed an unreleased format on purpose.
"""

import json
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, get_type_hints

import msgpack
import msgspec

from dkv._limits import INT_MAX, RequestLimits
from dkv._packing import pack
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.ops import Get, Watch, named_arguments
from dkv._protocol.txn import decode_txn
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.reads.change_search import ChangeSearch
from dkv_actors.core.kv.reads.dispatch import decode_reads, execute_read
from dkv_actors.core.kv.reads.get import get
from dkv_actors.core.kv.reads.watch_poll import WatchPoll
from dkv_actors.core.kv.response import OperationRejectedError
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import run_to_completion
from dkv_actors.core.messages.codec import decode_frame, encode_frame
from dkv_actors.core.messages.entries import Entry
from dkv_actors.core.messages.payloads import Caller
from tests.support.actors.replica import Replica
from tests.support.compatibility.golden_limits import LIMITS

Record = dict[str, Any]

DIRECTORY = Path(__file__).parent
VALIDATION_LIMITS = RequestLimits(key_bytes_max=8, value_bytes_max=12)
_COMPRESSED_PREFIX = "zlib:"


def load(name: str) -> list[Record]:
    """Read the records of a file."""
    return [json.loads(line) for line in (DIRECTORY / name).read_text().splitlines()]


def input_bytes(text: str) -> bytes:
    """Return the bytes of a recorded input."""
    data = bytes.fromhex(text.removeprefix(_COMPRESSED_PREFIX))
    return zlib.decompress(data) if text.startswith(_COMPRESSED_PREFIX) else data


def unpack_input(text: str) -> Any:
    """Decode a recorded input without any of dkv's code."""
    return msgpack.unpackb(input_bytes(text), use_list=False)


def reencode_frames(records: list[Record]) -> Iterator[Any]:
    """Yield the field values of each frame's message, and the frame encoded again."""
    for record in records:
        envelope, [msg] = decode_frame(input_bytes(record["frame"]))
        values = [getattr(msg, field) for field in get_type_hints(type(msg))]
        yield {
            "fields": json.loads(msgspec.json.encode(values)),
            "frame": encode_frame(envelope, [msg]).hex(),
        }


def replay_log(records: list[Record]) -> Iterator[Any]:
    """Apply the entries and execute the reads, and yield the outcome of each."""
    state = Replica(LIMITS).state
    for record in records:
        if "entry" in record:
            results = Applier(state).apply(Entry(*unpack_input(record["entry"])))
            responses = [response.hex() for response in results.responses]
            yield {"hash": f"{state.state_hash:016x}", "responses": responses}
        elif "poll" in record:
            yield _poll(state, unpack_input(record["poll"])).hex()
        else:
            caller = Caller(*unpack_input(record["caller"]))
            yield _read(state, unpack_input(record["read"]), caller).hex()


def _read(state: State, op: Any, caller: Caller) -> bytes:
    if op[0] == "get" and not named_arguments(op)["revision"]:
        response, _remaining = get(state, (Get.from_wire(op),), caller, INT_MAX)
        return response
    return run_to_completion(execute_read(state, decode_reads(pack((op,)))[0], caller))


def _poll(state: State, op: Any) -> bytes:
    """Return the response to a watch that catches up from history."""
    try:
        poll = WatchPoll(state, Watch.from_wire(op))
    except OperationRejectedError as error:
        return error.pack_response(state.revision)
    search = ChangeSearch(state, poll.range, poll.position)
    while not search.is_complete:
        search.step(state)
    events, _size = poll.read(state, *search.changes_after(poll.position, INT_MAX))
    return poll.pack_response(state, events)


def validate_operations(records: list[Record]) -> Iterator[Any]:
    """Yield each operation's verdict."""
    validator = Validator(VALIDATION_LIMITS, CURRENT_RELEASE.level)
    for record in records:
        yield [_verdict(validator, unpack_input(record["op"]))]


def _verdict(validator: Validator, op: Any) -> str:
    try:
        validator.parse(op)
        if op[0] in ("txn", "read_txn"):
            decode_txn(op[1], validator)
    except InvalidRequestError as error:
        return f"{int(error.code)}: {error.message}"
    return "ok"


RUNNERS: dict[str, Callable[[list[Record]], Iterator[Any]]] = {
    "peer_messages.jsonl": reencode_frames,
    "log.jsonl": replay_log,
    "validation.jsonl": validate_operations,
}


def record_outputs() -> None:
    """Overwrite the expected outputs in all files with those of the current code."""
    for name, run in RUNNERS.items():
        records = load(name)
        lines = [
            json.dumps(record | {"expected": output}) + "\n"
            for record, output in zip(records, run(records), strict=True)
        ]
        (DIRECTORY / name).write_text("".join(lines))
