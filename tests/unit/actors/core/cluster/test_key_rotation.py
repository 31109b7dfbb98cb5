"""A member may only switch to a key that has a newer certificate."""

from dkv_actors.core.cluster.key_rotation import is_key_superseded
from dkv_actors.core.raft.configuration import Configuration, MemberRecord


def test_only_a_new_key_is_compared_with_those_of_removed_members() -> None:
    """A removed member's name can return with a certificate whose serial number is lower."""
    member = MemberRecord("n1", key=b"current", certificate=b"5")
    config = Configuration((member,), removed=(MemberRecord("n1", key=b"gone", certificate=b"7"),))

    def is_superseded(key: bytes, certificate: bytes) -> bool:
        claim = member._replace(key=key, certificate=certificate)
        return is_key_superseded(config, claim, lambda serial: int(serial or 0))

    assert not is_superseded(b"current", b"5")
    assert not is_superseded(b"", b"")
    assert is_superseded(b"new", b"7")
    assert not is_superseded(b"new", b"8")
