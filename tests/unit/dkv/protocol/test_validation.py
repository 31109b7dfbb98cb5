"""The table of operations: which ones are sound, with the exact limits and at which level."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import ValidationError, convert

from dkv.errors import Code
from dkv.limits import INT_MAX, MAX_LIST_LIMIT, MAX_RANGE_DELETE_KEYS, ClusterLimits
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ops import OPERATIONS, named_arguments, operation
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import Argument
from dkv.protocol.validation import Validator, _build_schema
from dkv.release import CURRENT_RELEASE

LIMITS = ClusterLimits()
CHECKER = Validator(LIMITS, CURRENT_RELEASE.level)


def refusal(*op: Any, checker: Validator = CHECKER) -> Code | None:
    """The code with which this operation is refused, or None."""
    try:
        assert checker.parse(op).kind is OPERATIONS[op[0]]
    except InvalidRequestError as error:
        return error.code
    return None


@pytest.mark.parametrize(
    ("size", "code"),
    [(0, Code.BAD_REQUEST), (1, None), (4_096, None), (4_097, Code.TOO_LARGE)],
)
def test_a_key_has_one_byte_to_4096(size: int, code: Code | None) -> None:
    key = b"k" * size
    assert refusal("put", key, b"") == refusal("get", key) == refusal("delete", key) == code


@pytest.mark.parametrize(("more", "code"), [(0, None), (1, Code.TOO_LARGE)])
def test_a_value_has_a_limit(more: int, code: Code | None) -> None:
    assert refusal("put", b"k" * 4_096, bytes(LIMITS.value_bytes_max + more)) == code


def test_a_value_may_be_empty_but_not_absent() -> None:
    assert refusal("put", b"k", b"") is None
    assert refusal("put", b"k") is refusal("put", b"k", None) is Code.BAD_REQUEST


@pytest.mark.parametrize(
    ("op", "least", "most"),
    [
        (("put", b"k", b""), 0, INT_MAX),
        (("list", b"", b""), 1, MAX_LIST_LIMIT),
        (("delete_range", b"", b""), 1, MAX_RANGE_DELETE_KEYS),
    ],
)
def test_each_number_has_its_range(op: tuple[Any, ...], least: int, most: int) -> None:
    codes = [refusal(*op, value) for value in (least, most, least - 1, most + 1)]
    assert codes == [None, None, Code.BAD_REQUEST, Code.BAD_REQUEST]


def test_what_is_not_known_is_unsupported_and_never_ignored() -> None:
    assert refusal("fly", b"k") is Code.UNSUPPORTED
    assert refusal("get", b"k", None, None, None) is Code.UNSUPPORTED


@pytest.mark.parametrize("op", sorted(OPERATIONS))
def test_an_argument_of_another_type_is_refused_by_name(op: str) -> None:
    good = {bytes: b"x", int: 1, str: "x", bool: True}
    arguments = OPERATIONS[op].arguments
    sound = [b"x" * a.minimum if a.minimum > 1 else good[a.type] for a in arguments]
    assert refusal(op, *sound) is None
    for place, argument in enumerate(arguments):
        for value in (*good.values(), 1.0, (), {}):
            if type(value) is not argument.type:
                wrong = (op, *sound[:place], value, *sound[place + 1 :])
                with pytest.raises(InvalidRequestError, match=f"`{argument.name}` must be"):
                    CHECKER.parse(wrong)


@pytest.mark.parametrize("op", sorted(OPERATIONS))
def test_nil_and_what_is_left_out_have_the_default(op: str) -> None:
    arguments = OPERATIONS[op].arguments
    good = {bytes: b"x", int: 1, str: "x", bool: True}
    given_ = {a.name: good[a.type] for a in arguments if a.required}
    given_ |= {a.name: bytes(a.minimum) for a in arguments if a.required and a.minimum > 1}
    short = operation(op, **given_)
    full = (*short, *[None] * (1 + len(arguments) - len(short)))
    assert refusal(*short) is refusal(*full) is None
    expected = {argument.name: argument.default for argument in arguments} | given_
    assert named_arguments(short) == named_arguments(full) == expected


def test_operations_and_arguments_of_a_later_level_do_not_exist_before() -> None:
    old = Validator(LIMITS, 1)
    new = Validator(LIMITS, 2)
    old.parse(("put", b"k", b"v"))
    for op in (("put", b"k", b"v", None, 7), ("renew", 7)):
        with pytest.raises(InvalidRequestError) as refused:
            old.parse(op)
        assert refused.value.code is Code.UNSUPPORTED
        assert new.check(op).name == op[0]
        assert "until every member's software knows it" in refused.value.message


def test_arguments_of_a_later_level_come_last() -> None:
    """So an argument has the same place at every level."""
    for row in OPERATIONS.values():
        levels = [argument.level for argument in row.arguments]
        assert levels == sorted(levels), row.name


values = st.one_of(
    st.none(), st.booleans(), st.integers(-2, 2**63), st.text(max_size=3), st.binary(max_size=3)
)


@given(st.sampled_from(sorted(OPERATIONS)), st.lists(values, max_size=5))
def test_the_fast_check_accepts_exactly_what_the_slow_one_does(op: str, given_: list[Any]) -> None:
    raw = (op, *given_)
    schema = _build_schema(op, LIMITS, CHECKER.level)
    try:
        CHECKER.check(raw)
    except InvalidRequestError:
        with pytest.raises(ValidationError):
            convert(raw, schema, builtin_types=(bytes,))
    else:
        convert(raw, schema, builtin_types=(bytes,))
        assert CHECKER.parse(CHECKER.parse(raw).to_wire()) == CHECKER.parse(raw)


def test_base64_text_is_not_accepted_as_bytes() -> None:
    assert refusal("get", b"AAAA", True) is None
    assert refusal("get", "AAAA") is Code.BAD_REQUEST


def test_trailing_defaults_are_not_sent() -> None:
    assert ops.Put(b"k", b"").to_wire() == ("put", b"k", b"")
    assert ops.Put(b"k", b"", expected=0).to_wire() == ("put", b"k", b"", 0)
    assert ops.Get(b"k", revision=7).to_wire() == ("get", b"k", None, 7)


@given(st.binary(max_size=4), st.binary(max_size=6))
def test_a_prefix_ends_at_the_first_key_after_it(prefix: bytes, key: bytes) -> None:
    end = end_of_prefix(prefix)
    assert key.startswith(prefix) == (prefix <= key and (not end or key < end))


@pytest.mark.parametrize("op", [None, 7, "put", b"put", [], (), {}, (7,), (None, b"k"), ["get"]])
def test_an_operation_is_an_array_that_begins_with_a_name(op: Any) -> None:
    with pytest.raises(InvalidRequestError) as refused:
        CHECKER.parse(op)
    assert refused.value.code is Code.BAD_REQUEST


@pytest.mark.parametrize("op", sorted(OPERATIONS))
def test_every_argument_may_reach_its_limit_and_no_more(op: str) -> None:
    def of_size(argument: Argument, size: int) -> Any:
        return {int: 1, bytes: b"x", str: "x"}[argument.type] * size

    arguments = [each for each in OPERATIONS[op].arguments if each.type is not bool]
    required = {
        each.name: of_size(each, max(each.minimum, 1)) for each in arguments if each.required
    }
    for each in arguments:
        most = getattr(LIMITS, each.maximum) if isinstance(each.maximum, str) else each.maximum
        assert refusal(*operation(op, **required | {each.name: of_size(each, most)})) is None
        assert refusal(*operation(op, **required | {each.name: of_size(each, most + 1)}))
