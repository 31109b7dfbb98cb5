"""Refuses the settings of dkv 0.5 that no longer exist.

Unknown `DKV_*` variables cannot be errors in general, because Compose and Kubernetes set their own.
"""

from collections.abc import Mapping

from dkv._errors import Misconfigured

_HISTORY_ADVICE = "limit the history with --history-versions-max and --history-bytes-max"
_CONSTANT_ADVICE = "its value is now fixed"
_ADVICE_BY_VARIABLE = {
    "DKV_COMPACT_KEEP_AGE": _HISTORY_ADVICE,
    "DKV_COMPACT_KEEP_REVISIONS": _HISTORY_ADVICE,
    "DKV_JOIN": "list the existing members in --initial-cluster",
    "DKV_KEY_BYTES_MAX": _CONSTANT_ADVICE,
    "DKV_LOG_KEEP_MIB": "use --log-keep-bytes, with a size such as 1GiB",
    "DKV_REQUEST_BYTES_MAX": "its value now follows from --value-bytes-max",
    "DKV_SESSION_TTL_MS": _CONSTANT_ADVICE,
    "DKV_SESSIONS_MAX": _CONSTANT_ADVICE,
    "DKV_SESSIONS_PER_NAME_MAX": _CONSTANT_ADVICE,
    "DKV_STATE_HASH_ENTRIES": _CONSTANT_ADVICE,
    "DKV_STEP_DOWN_TIMEOUT_MS": "its value now follows from --election-timeout-ms",
}


def reject_removed_variables(variables: Mapping[str, str | None], source: str) -> None:
    """Raise `Misconfigured` if a variable sets a removed option. `source` says where it is set."""
    for name, advice in _ADVICE_BY_VARIABLE.items():
        if variables.get(name):
            raise Misconfigured(f"remove {name} from {source}: the option is gone; {advice}")
