"""Everything that handles transactions covers the parts that `dkv._protocol` declares."""

import inspect
from random import Random

import click
import pytest

from dkv import lowlevel
from dkv._errors import Code
from dkv._limits import RequestLimits
from dkv._protocol import ops
from dkv._protocol import txn as txn_protocol
from dkv._protocol.errors import FeatureLevelError, InvalidRequestError
from dkv._protocol.txn import RELATIONS, TARGETS, TxnBody, TxnCompare, decode_txn
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE, MIN_SUPPORTED_LEVEL
from dkv.client import Do, If
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv import txn as evaluator
from dkv_actors.gateway.admission import Admission
from dkv_cli.ctl.txn_parser import parse_compare
from dkv_services.etcd.handlers import txn as etcd_txn
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.model.generator import TxnGenerator
from tests.support.model.interpreter import UNMODELLED_ARGUMENTS, Interpreter
from tests.support.model.store import ModelStore
from tests.support.protocol.requests import txn

VALIDATOR = Validator(RequestLimits(), CURRENT_RELEASE.level)
TXN_OPERATIONS = {name: kind for name, kind in ops.OPERATIONS.items() if kind.txn_level}


def test_evaluator_has_every_target_and_operation() -> None:
    advice = "add the missing one to actors/dkv_actors/core/kv/txn.py"
    assert {*evaluator._TARGET_READERS, "count", "present"} == set(TARGETS), advice
    classes = {TxnBody if name == "txn" else ops.CLASSES[name] for name in TXN_OPERATIONS}
    assert set(evaluator._HANDLERS) == classes, advice


@pytest.mark.parametrize("target", [target for target in TARGETS if target != "present"])
def test_client_and_dkvctl_build_every_compare(target: str) -> None:
    assert hasattr(If, target), "add a method to `If` in dkv/client/_txn.py"
    assert target == "count" or hasattr(If.all("k"), target), "add it to `_AllKeys`"
    operand = b"1" if TARGETS[target].operand_type is bytes else 1
    for name, relation in RELATIONS.items():
        built = relation.operator(getattr(If, target)("k"), operand)
        parsed = parse_compare(f"{target}(k) {name} 1".encode())
        for condition in (built, parsed):
            (compare,) = condition._parts()
            assert compare.to_wire()[:4] == (target, name, operand, b"k")


def test_only_lowlevel_builds_the_compare_present() -> None:
    (compare,) = (lowlevel.if_present(b"k", is_prefix=True) == 1)._parts()
    assert compare.to_wire() == ("present", "=", 1, b"k", b"l")
    with pytest.raises(click.UsageError, match="unknown comparison"):
        parse_compare(b"present(k) = 1")


def test_client_builds_every_operation() -> None:
    missing = {name for name in TXN_OPERATIONS if not hasattr(Do, name)}
    # Only the locks use `lock_queue`, and `dkv.lowlevel` has `take`.
    assert missing == {"lock_queue", "take"}, "add a method to `Do` in dkv/client/_txn.py"


def test_etcd_compares_map_to_parts_that_every_cluster_has() -> None:
    assert set(etcd_txn._TARGETS) == set(pb.Compare.CompareTarget.values())
    assert set(etcd_txn._RELATIONS) == set(pb.Compare.CompareResult.values())
    levels = [TARGETS[name].level for name in etcd_txn._TARGETS.values()]
    levels += [RELATIONS[name].level for name in etcd_txn._RELATIONS.values()]
    assert max(levels) <= MIN_SUPPORTED_LEVEL


def list_modelled_arguments(name: str) -> set[str]:
    arguments = {argument.name for argument in TXN_OPERATIONS[name].arguments}
    return arguments - UNMODELLED_ARGUMENTS.get(name, set())


@pytest.mark.parametrize("name", TXN_OPERATIONS)
def test_reference_model_has_every_operation_and_argument(name: str) -> None:
    advice = f"implement it in `_{name}` in tests/support/model/interpreter.py"
    assert hasattr(Interpreter, f"_{name}"), advice
    _self, *parameters = inspect.signature(getattr(Interpreter, f"_{name}")).parameters
    assert set(parameters) == list_modelled_arguments(name), advice


def test_reference_model_is_given_every_part() -> None:
    """`test_txn_model.py` then fails if the model evaluates one differently, or not at all."""
    generator = TxnGenerator(Random(1), ModelStore())
    generated = set()
    for _ in range(500):
        for part in decode_txn(generator.body(), VALIDATOR).parts():
            if isinstance(part, TxnCompare):
                generated |= {part.target, part.relation}
            else:
                arguments = ops.explicit_arguments(part.to_wire())
                generated |= {f"{part.kind.name} {name}" for name in arguments}
    # `parts` flattens nested transactions, and `test_lock_queues.py` gives the model `lock_queue`.
    operations = TXN_OPERATIONS.keys() - {"txn", "lock_queue"}
    declared = {f"{op} {name}" for op in operations for name in list_modelled_arguments(op)}
    missing = {*TARGETS, *RELATIONS, *declared} - generated
    assert not missing, "generate these in tests/support/model/generator.py"


def test_read_is_retryable_until_the_node_has_applied_the_level(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The gateway learns of a new level first, so the state machine may still reject the read."""
    level = CURRENT_RELEASE.level + 1
    monkeypatch.setitem(TARGETS, "lease", TARGETS["lease"]._replace(level=level))
    known, unknown = (ops.ReadTxn(txn(when=[(name, "=", 0, b"k")])[1]) for name in ("lease", "x"))
    admission = Admission(RequestLimits(), None, Counters())
    admission.set_feature_level(CURRENT_RELEASE.level)
    assert not admission.may_be_supported(known)
    admission.set_feature_level(level, is_stale=True)
    assert not admission.may_be_supported(unknown)
    assert admission.may_be_supported(known)


def test_zero_does_not_pass_for_an_absent_argument(monkeypatch: pytest.MonkeyPatch) -> None:
    (expected,) = [part for part in ops.OPERATIONS["put"].arguments if part.name == "expected"]
    forbidden = [expected._replace(txn_level=None)]
    monkeypatch.setitem(txn_protocol._RESTRICTED_ARGUMENTS, "put", forbidden)
    _name, body = txn(ops.operation("put", key=b"k", value=b"v", expected=0))
    with pytest.raises(InvalidRequestError, match="`expected`"):
        decode_txn(body, VALIDATOR)


def test_argument_waits_for_its_level_in_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Below that level, the code is that of a release that does not allow the argument at all."""
    _name, body = txn(ops.operation("delete_range", limit=1))
    with pytest.raises(InvalidRequestError) as forbidden:
        decode_txn(body, VALIDATOR)
    level = CURRENT_RELEASE.level + 1
    (limit,) = txn_protocol._RESTRICTED_ARGUMENTS["delete_range"]
    allowed_later = [limit._replace(txn_level=level)]
    monkeypatch.setitem(txn_protocol._RESTRICTED_ARGUMENTS, "delete_range", allowed_later)
    with pytest.raises(FeatureLevelError) as too_early:
        decode_txn(body, VALIDATOR)
    assert forbidden.value.code is too_early.value.code is Code.UNSUPPORTED
    assert decode_txn(body, Validator(RequestLimits(), level)).then == (ops.DeleteRange(limit=1),)
