"""Poll the grants, roles, users and certificate revocations while a browser is connected.

An admin certificate receives all access rules. Any other certificate receives only its own.

In the JSON for the frontend, "required" is whether clients without grants are denied.
"""

import asyncio

from dkv.client import AsyncClient, RequestError
from dkv.client.results import AccessList, Grant, Revocation, User
from dkv.dashboard.model import ClusterModel
from dkv.dashboard.payloads import AccessTables, GrantRow, RevocationRow, RoleRow, UserRow
from dkv.formatting.json_values import to_json_value
from dkv.kv.access import format_range

MAX_ROWS_PER_TABLE = 200
_POLL_INTERVAL_S = 1.0
# The response is not paginated, so large rule sets are polled less often.
_DELAY_PER_ROW_S = 0.001


async def poll_access(model: ClusterModel, kv: AsyncClient) -> None:
    """Keep `model.access` up to date until cancelled."""
    while True:
        # Each connected browser tab has one open event stream.
        model.access = await read_access(kv) if model.open_streams else {}
        row_count = (
            model.access.get("grant_count", 0)
            + model.access.get("user_count", 0)
            + model.access.get("role_count", 0)
            + model.access.get("revoked_count", 0)
        )
        await asyncio.sleep(_POLL_INTERVAL_S + row_count * _DELAY_PER_ROW_S)


async def read_access(kv: AsyncClient) -> AccessTables:
    """Read the grants and users, sorted by name, and the revocations, newest first."""
    try:
        access = await kv.access.rules(consistency="linearizable")
    except RequestError as error:
        return {"problem": str(error)}
    grant_rows: list[GrantRow] = []
    for principal, grants in sorted(access.names.items()):
        if grants:
            grant_rows.extend(_build_grant_row(principal, grant) for grant in sorted(grants))
        else:
            grant_rows.append({"name": principal})
    role_rows = _build_role_rows(access)
    revocations = sorted(access.revoked, key=lambda revocation: -revocation.timestamp_ms)
    return {
        "required": access.required,
        "grants": grant_rows[:MAX_ROWS_PER_TABLE],
        "grant_count": len(grant_rows),
        "users": [_build_user_row(user, access) for user in access.users[:MAX_ROWS_PER_TABLE]],
        "user_count": len(access.users),
        "roles": role_rows[:MAX_ROWS_PER_TABLE],
        "role_count": len(role_rows),
        "revoked": [_build_revocation_row(entry) for entry in revocations[:MAX_ROWS_PER_TABLE]],
        "revoked_count": len(revocations),
    }


def _build_grant_row(principal: str, grant: Grant) -> GrantRow:
    return {
        "name": principal,
        "prefix": to_json_value(grant.prefix),
        "write": grant.write,
        "author": grant.author,
        "timestamp_ms": grant.timestamp_ms,
    }


def _build_role_rows(access: AccessList) -> list[RoleRow]:
    rows: list[RoleRow] = []
    for name, permissions in access.roles.items():
        if not permissions:
            rows.append({"name": name})
        rows.extend(
            RoleRow(
                name=name,
                range=format_range(row.start, row.end),
                write=row.write,
                author=row.author,
                timestamp_ms=row.timestamp_ms,
            )
            for row in permissions
        )
    return rows


def _build_user_row(user: User, access: AccessList) -> UserRow:
    is_limited = user.name in access.user_roles and user.role != "admin"
    return {
        "name": user.name,
        "role": user.role,
        "roles": list(access.user_roles[user.name]) if is_limited else None,
        "has_password": bool(user.password),
        "author": user.author,
        "timestamp_ms": user.timestamp_ms,
    }


def _build_revocation_row(revocation: Revocation) -> RevocationRow:
    return {
        "name": revocation.name,
        # The name's certificates are revoked up to this serial number. With "has_key", so are all
        # certificates for one public key.
        "serial": revocation.serial,
        "has_key": bool(revocation.key),
        "author": revocation.author,
        "timestamp_ms": revocation.timestamp_ms,
    }
