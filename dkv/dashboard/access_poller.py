"""Read the grants, users and revocations, while a page is open.

Owns: how many of them a page is told, and how often they are read. The cluster answers with all of
them for an admin, and with those of its own name for anybody else.
"""

import asyncio
from typing import Any

from dkv.client import AsyncClient, Invalid, RequestError
from dkv.dashboard.model import ClusterModel
from dkv.formatting.json_values import JsonObject, to_json_value

ROWS_SHOWN = 200  # of each table
_ROUND_S = 1.0
_ROW_S = 0.001  # each row delays the next round, because the answer always has all rows


async def poll_access(model: ClusterModel, kv: AsyncClient) -> None:
    while True:
        model.access = told = await read_access(kv) if model.pages else {}
        rows = sum(told.get(f"{kind}_count", 0) for kind in ("grant", "user", "revoked"))
        await asyncio.sleep(_ROUND_S + rows * _ROW_S)


async def read_access(kv: AsyncClient) -> JsonObject:
    """Return what pages are told: the grants and users by name, and the newest revocations."""
    try:
        facts = await kv.execute("access")
    except Invalid:  # a cluster below feature level 3 has no grants
        return {}
    except RequestError as error:
        return {"why": str(error)}
    names = sorted(facts["names"])
    rows = [(name, grant) for name, grants in names for grant in sorted(grants) or [None]]
    revoked = sorted(facts["revoked"], key=lambda row: -row[5])
    return {
        "required": facts["required"],
        "grants": [{"name": n} | (_grant(*g) if g else {}) for n, g in rows[:ROWS_SHOWN]],
        "grant_count": len(rows),
        "users": [_user(*row) for row in facts["users"][:ROWS_SHOWN]],
        "user_count": len(facts["users"]),
        "revoked": [_revocation(*row) for row in revoked[:ROWS_SHOWN]],
        "revoked_count": len(revoked),
    }


def _grant(prefix: bytes, write: bool, author: str, wall: int, *_more: Any) -> JsonObject:
    return {"prefix": to_json_value(prefix), "write": write, "author": author, "wall": wall}


def _user(
    name: str, role: str, password: str, _serial: int, author: str, wall: int, *_more: Any
) -> JsonObject:
    return {
        "name": name,
        "role": role,
        "has_password": bool(password),
        "author": author,
        "wall": wall,
    }


def _revocation(
    name: str, serial: int, _until: int, key: bytes | None, author: str, wall: int, *_more: Any
) -> JsonObject:
    return {"name": name, "serial": serial, "has_key": bool(key), "author": author, "wall": wall}
