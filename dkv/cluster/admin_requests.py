"""Requests to the leader about the cluster: their fields, and how they are packed in AdminCall.

The gateway of the node that received the request has verified the certificate.
"""

from typing import Any, NamedTuple

from dkv.ids import is_valid_address
from dkv.packing import pack, unpack


class AdminRequest(NamedTuple):
    """`op` and `fields` are those of the client's request, checked. `name`, `key` and `certificate`
    belong to the certificate that sent it; for `join` that is the node's own."""

    op: str
    fields: dict[str, Any]
    name: str
    key: bytes = b""
    certificate: bytes = b""


def pack_request(request: AdminRequest) -> bytes:
    return pack(tuple(request))


# The fields that the leader reads, for each op. A gateway has checked them, but it may be one of
# another version, and a letter of a member must not be able to crash the leader.
_ADDRESSES = {"peer_address": str, "client_address": str}
_FIELDS: dict[str, dict[str, type]] = {
    "member_list": {},
    "member_add": {"name": str, "learner": bool, **_ADDRESSES},
    "member_remove": {"name": str, "force": bool},
    "member_promote": {"name": str, "force": bool},
    "member_replace": {"name": str},
    "member_update": {"name": str, "certificate": bytes, **_ADDRESSES},
    "leader_transfer": {"name": str},
    "join": {"name": str, "disk": int, "level": int, **_ADDRESSES},
}


def read_request(packed: bytes) -> AdminRequest | None:
    """The packed request, or None if it lacks a field that its op needs."""
    try:
        found = AdminRequest(*unpack(packed, use_list=False))
        types = _FIELDS.get(found.op, {})
        valid = all(type(found.fields[name]) is kind for name, kind in types.items())
        addresses = [found.fields[name] for name in _ADDRESSES if name in types]
        valid = valid and all(is_valid_address(address) for address in addresses if address)
    except Exception:  # the bytes come from another node: they may hold anything
        return None
    shapes = (str, dict, str, bytes, bytes)
    return found if valid and all(map(isinstance, found, shapes)) else None
