"""The etcd port's classes were generated from the current etcd.proto."""

from tools import generate_proto


def test_generated_classes_are_up_to_date() -> None:
    assert generate_proto.is_up_to_date(), "run `make regenerate`"
