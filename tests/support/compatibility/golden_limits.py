"""The limits under which the golden logs were recorded, small enough for a short log to reach."""

from dkv._limits import RequestLimits
from dkv_actors.core.limits import StateLimits

LIMITS = StateLimits(
    requests=RequestLimits(key_bytes_max=24, value_bytes_max=64),
    session_ttl_ms=60_000,
    sessions_max=3,
    sessions_per_name_max=2,
    state_hash_entries=8,
)
