"""Wire bytes, state hashes, responses and request validation are as recorded."""

import pytest

from dkv._protocol.ops import OPERATIONS
from dkv_actors.core.messages.messages import PEER_MESSAGE_TYPES
from tests.golden.behaviour import RUNNERS, load, unpack_input

_ADVICE = "add a line with such an input, and run `make regenerate` to record its output"


@pytest.mark.parametrize("name", RUNNERS)
def test_recorded_inputs_give_the_recorded_outputs(name: str) -> None:
    records = load(name)
    assert records
    outputs = RUNNERS[name](records)
    differences = [
        f"{name}:{line}: {record}\n    now: {output}"
        for line, (record, output) in enumerate(zip(records, outputs, strict=True), 1)
        if output != record["expected"]
    ]
    if differences:
        heading = f"{len(differences)} differ; if that is intended, run `make regenerate`:"
        pytest.fail("\n".join([heading, *differences[:10]]), pytrace=False)


def test_every_peer_message_is_recorded() -> None:
    frames = [unpack_input(record["frame"]) for record in load("peer_messages.jsonl")]
    assert {tag for _version, _envelope, [(tag, *_fields)] in frames} == set(PEER_MESSAGE_TYPES)


def test_every_operation_has_a_recorded_valid_example() -> None:
    valid = [record for record in load("validation.jsonl") if record["expected"] == ["ok"]]
    assert {unpack_input(record["op"])[0] for record in valid} == set(OPERATIONS), _ADVICE


def test_every_read_has_a_recorded_response() -> None:
    reads = [record["read"] for record in load("log.jsonl") if "read" in record]
    recorded = {unpack_input(read)[0] for read in reads}
    assert recorded >= {name for name, kind in OPERATIONS.items() if kind.route == "read"}, _ADVICE
