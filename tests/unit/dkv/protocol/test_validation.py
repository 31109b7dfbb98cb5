"""Validation of operations: argument types, limits, defaults and feature levels."""

from typing import Annotated, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import INT_MAX, MAX_LIST_LIMIT, MAX_RANGE_DELETE_KEYS, RequestLimits
from dkv._protocol import ops
from dkv._protocol.errors import FeatureLevelError, InvalidRequestError
from dkv._protocol.ops import OPERATIONS, named_arguments, operation
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.schema import Argument, Choice, Rules, describe_arguments
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from dkv.client._engine.calls import encode

LIMITS = RequestLimits()
VALIDATOR = Validator(LIMITS, CURRENT_RELEASE.level)


def error_code(*op: Any, validator: Validator = VALIDATOR) -> Code | None:
    """Return the code with which the operation is rejected, or None if it is valid."""
    try:
        assert validator.parse(op).kind is OPERATIONS[op[0]]
    except InvalidRequestError as error:
        return error.code
    return None


@pytest.mark.parametrize(
    ("size", "code"),
    [(0, Code.BAD_REQUEST), (1, None), (4_096, None), (4_097, Code.TOO_LARGE)],
)
def test_key_length_is_1_to_4096_bytes(size: int, code: Code | None) -> None:
    key = b"k" * size
    assert (
        error_code("put", key, b"") == error_code("get", key) == error_code("delete", key) == code
    )


@pytest.mark.parametrize(("excess", "code"), [(0, None), (1, Code.TOO_LARGE)])
def test_value_size_is_limited(excess: int, code: Code | None) -> None:
    assert error_code("put", b"k" * 4_096, bytes(LIMITS.value_bytes_max + excess)) == code


def test_value_may_be_empty_but_not_absent() -> None:
    assert error_code("put", b"k", b"") is None
    assert error_code("put", b"k") is error_code("put", b"k", None) is Code.BAD_REQUEST


@pytest.mark.parametrize(
    ("op", "minimum", "maximum"),
    [
        (("put", b"k", b""), 0, INT_MAX),
        (("list", b"", b""), 1, MAX_LIST_LIMIT),
        (("delete_range", b"", b""), 1, MAX_RANGE_DELETE_KEYS),
    ],
)
def test_integer_arguments_are_range_checked(
    op: tuple[Any, ...], minimum: int, maximum: int
) -> None:
    codes = [error_code(*op, value) for value in (minimum, maximum, minimum - 1, maximum + 1)]
    assert codes == [None, None, Code.BAD_REQUEST, Code.BAD_REQUEST]


def test_unknown_operation_or_argument_is_unsupported() -> None:
    assert error_code("fly", b"k") is Code.UNSUPPORTED
    assert error_code("get", b"k", None, None, None) is Code.UNSUPPORTED


@pytest.mark.parametrize("op", sorted(OPERATIONS))
def test_type_error_names_the_argument(op: str) -> None:
    sample_by_type = {bytes: b"x", int: 1, str: "x", bool: True}
    arguments = OPERATIONS[op].arguments

    def build_valid(argument: Argument) -> Any:
        if argument.choices:
            return argument.choices[-1].value
        return b"x" * argument.minimum if argument.minimum > 1 else sample_by_type[argument.type]

    valid_values = [build_valid(argument) for argument in arguments]
    assert error_code(op, *valid_values) is None
    for index, argument in enumerate(arguments):
        for value in (*sample_by_type.values(), 1.0, (), {}):
            if type(value) is not argument.type:
                invalid_op = (op, *valid_values[:index], value, *valid_values[index + 1 :])
                with pytest.raises(InvalidRequestError, match=f"`{argument.name}` must be"):
                    VALIDATOR.parse(invalid_op)


@pytest.mark.parametrize("op", sorted(OPERATIONS))
def test_nil_and_omitted_arguments_get_defaults(op: str) -> None:
    arguments = OPERATIONS[op].arguments
    sample_by_type = {bytes: b"x", int: 1, str: "x", bool: True}
    values = {arg.name: sample_by_type[arg.type] for arg in arguments if arg.required}
    values |= {
        arg.name: bytes(arg.minimum) for arg in arguments if arg.required and arg.minimum > 1
    }
    minimal_op = operation(op, **values)
    padded_op = (*minimal_op, *[None] * (1 + len(arguments) - len(minimal_op)))
    assert error_code(*minimal_op) is error_code(*padded_op) is None
    expected = {argument.name: argument.default for argument in arguments} | values
    assert named_arguments(minimal_op) == named_arguments(padded_op) == expected


def test_features_above_current_level_are_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    level = CURRENT_RELEASE.level + 1
    monkeypatch.setitem(OPERATIONS, "lease_renew", replace(OPERATIONS["lease_renew"], level=level))
    key, value, expected, lease, *_ = OPERATIONS["put"].arguments
    arguments = (key, value, expected, lease._replace(level=level))
    monkeypatch.setitem(OPERATIONS, "put", replace(OPERATIONS["put"], arguments=arguments))
    old_validator = Validator(LIMITS, CURRENT_RELEASE.level)
    new_validator = Validator(LIMITS, level)
    old_validator.parse(("put", b"k", b"v"))
    for op in (("put", b"k", b"v", None, 7), ("lease_renew", 7)):
        with pytest.raises(InvalidRequestError) as raised:
            old_validator.parse(op)
        assert raised.value.code is Code.UNSUPPORTED
        assert new_validator.parse(op).kind.name == op[0]
        assert "start all members" in raised.value.message


def test_choice_above_current_level_is_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    level = CURRENT_RELEASE.level + 1
    op = operation("watch", only="creations")
    assert error_code(*op) is Code.UNSUPPORTED
    arguments = tuple(
        argument._replace(choices=(*argument.choices, Choice("creations", level)))
        if argument.name == "only"
        else argument
        for argument in OPERATIONS["watch"].arguments
    )
    monkeypatch.setitem(OPERATIONS, "watch", replace(OPERATIONS["watch"], arguments=arguments))
    with pytest.raises(FeatureLevelError, match='`only` "creations" is not available'):
        Validator(LIMITS, CURRENT_RELEASE.level).parse(op)
    Validator(LIMITS, level).parse(op)


def test_client_omits_unused_argument_of_a_later_level() -> None:
    """Otherwise a new client could not use the operation until the cluster is upgraded."""

    class Delete(ops.Delete, frozen=True):
        before: Annotated[int, Rules(level=CURRENT_RELEASE.level + 1)] = 0

    Delete.kind = replace(ops.Delete.kind, arguments=describe_arguments(Delete))
    assert VALIDATOR.parse(encode(Delete(b"k"))) == ops.Delete(b"k")
    assert encode(Delete(b"k", before=7)) == ("delete", b"k", None, 7)


def test_arguments_of_a_later_level_come_last() -> None:
    """This keeps each argument at the same position at every feature level."""
    for kind in OPERATIONS.values():
        levels = [argument.level for argument in kind.arguments]
        assert levels == sorted(levels), kind.name


SCALARS = st.one_of(
    st.none(), st.booleans(), st.integers(-2, 2**63), st.text(max_size=3), st.binary(max_size=3)
)


@pytest.mark.ci
@given(st.sampled_from(sorted(OPERATIONS)), st.lists(SCALARS, max_size=5))
def test_operation_is_rejected_or_survives_a_round_trip(op: str, values: list[Any]) -> None:
    if error_code(op, *values) is None:
        parsed = VALIDATOR.parse((op, *values))
        assert VALIDATOR.parse(parsed.to_wire()) == parsed


@pytest.mark.parametrize(
    ("op", "argument"),
    [
        (("put", b"k", "31337"), "value"),
        (("put", b"31337" * 1_000, b""), "key"),
        (("put", b"k", b"", -31337), "expected"),
        (("lease_grant", 1, 31337 * 10**14), "ttl_ms"),
    ],
)
def test_error_names_the_argument_but_not_its_value(op: tuple[Any, ...], argument: str) -> None:
    with pytest.raises(InvalidRequestError, match=f"`{argument}`") as raised:
        VALIDATOR.parse(op)
    assert "31337" not in raised.value.message


def test_base64_text_is_not_accepted_as_bytes() -> None:
    assert error_code("get", b"AAAA", True) is None
    assert error_code("get", "AAAA") is Code.BAD_REQUEST


def test_trailing_defaults_are_not_sent() -> None:
    assert ops.Put(b"k", b"").to_wire() == ("put", b"k", b"")
    assert ops.Put(b"k", b"", expected=0).to_wire() == ("put", b"k", b"", 0)
    assert ops.Get(b"k", revision=7).to_wire() == ("get", b"k", None, 7)


@given(st.binary(max_size=4), st.binary(max_size=6))
def test_prefix_range_contains_exactly_the_keys_with_that_prefix(prefix: bytes, key: bytes) -> None:
    end = end_of_prefix(prefix)
    assert key.startswith(prefix) == (prefix <= key and (not end or key < end))


@pytest.mark.parametrize("op", [None, 7, "put", b"put", [], (), {}, (7,), (None, b"k"), ["get"]])
def test_operation_is_an_array_that_begins_with_a_name(op: Any) -> None:
    with pytest.raises(InvalidRequestError) as raised:
        VALIDATOR.parse(op)
    assert raised.value.code is Code.BAD_REQUEST


@pytest.mark.parametrize("op", sorted(OPERATIONS))
def test_every_argument_may_reach_its_limit_and_no_more(op: str) -> None:
    def build_value(argument: Argument, size: int) -> Any:
        return {int: 1, bytes: b"x", str: "x"}[argument.type] * size

    arguments = [
        arg for arg in OPERATIONS[op].arguments if arg.type is not bool and not arg.choices
    ]
    required = {
        argument.name: build_value(argument, max(argument.minimum, 1))
        for argument in arguments
        if argument.required
    }
    for argument in arguments:
        # A maximum that is a string names the field of `RequestLimits` that holds the number.
        maximum = (
            getattr(LIMITS, argument.maximum)
            if isinstance(argument.maximum, str)
            else argument.maximum
        )
        assert (
            error_code(*operation(op, **required | {argument.name: build_value(argument, maximum)}))
            is None
        )
        assert error_code(
            *operation(op, **required | {argument.name: build_value(argument, maximum + 1)})
        )
