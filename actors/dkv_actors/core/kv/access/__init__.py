"""Role-based access control, as docs/access-control.md describes it.

A credential proves a user's name. Users have roles, a dkv certificate may carry one more, and roles
have permissions on key ranges. Permissions only add up, and everything else is denied.

    roles, users, revocations  helpers for the rows that `dkv._protocol.access` defines
    rules                      `Access`, the immutable rules in the replicated state
    permissions                what a set of roles permits, and what an operation needs
    denials                    why a request is denied
    changes                    the operations that change the rules
"""

from dkv._ids import personal_role
from dkv_actors.core.kv.access.changes import AccessChange, Conflict, apply_change, reset_access
from dkv_actors.core.kv.access.denials import Denial, format_range
from dkv_actors.core.kv.access.permissions import Permissions
from dkv_actors.core.kv.access.revocations import REVOCATIONS_ID_BYTES, RevocationId, revocation_id
from dkv_actors.core.kv.access.roles import (
    ADMIN,
    BACKUP,
    BUILT_IN_ROLES,
    READER,
    ROOT,
    WRITER,
    Roles,
    is_reserved_role,
    is_valid_range,
    is_valid_role_name,
    personal_role_owner,
    rename_reserved,
)
from dkv_actors.core.kv.access.rules import (
    NO_RULES,
    Access,
    access_from_result,
    access_summary,
    unpack_access,
)
from dkv_actors.core.kv.access.users import password_id

__all__ = [
    "ADMIN",
    "BACKUP",
    "BUILT_IN_ROLES",
    "NO_RULES",
    "READER",
    "REVOCATIONS_ID_BYTES",
    "ROOT",
    "WRITER",
    "Access",
    "AccessChange",
    "Conflict",
    "Denial",
    "Permissions",
    "RevocationId",
    "Roles",
    "access_from_result",
    "access_summary",
    "apply_change",
    "format_range",
    "is_reserved_role",
    "is_valid_range",
    "is_valid_role_name",
    "password_id",
    "personal_role",
    "personal_role_owner",
    "rename_reserved",
    "reset_access",
    "revocation_id",
    "unpack_access",
]
