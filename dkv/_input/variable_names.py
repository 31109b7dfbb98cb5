"""The names of dkv's environment variables, and the check for misspelt ones.

An unknown `DKV_` variable cannot simply be refused, because Kubernetes, Compose and scripts set
their own, such as DKV_PORT. So only a name that is one slip from an unset setting is refused. Two
slips would already turn DKV_PORT into DKV_HOST.

Many container images read a secret from the file in NAME_FILE. dkv does not, so such a name is
refused in the same way. So is NAME_PATH, if the setting is a path or a secret.
"""

import operator
import os
from collections.abc import Collection, Iterable, Mapping
from itertools import takewhile

from dkv._errors import Misconfigured
from dkv._text.escaping import printable


def _names(prefix: str, suffixes: str) -> tuple[str, ...]:
    return tuple(prefix + suffix for suffix in suffixes.split())


# The variables that select a cluster and an identity.
TARGET_SETTINGS = _names("DKVCTL_", "ENDPOINT BUNDLE CERTS CERT KEY CACERT INSECURE CONTEXT")
CLIENT_SETTINGS = (*TARGET_SETTINGS, "DKVCTL_PASSPHRASE")
_BACKUP_SETTINGS = _names(
    "DKV_BACKUP_",
    "URL IDENTITY RECIPIENT NO_ENCRYPTION INTERVAL SNAPSHOT_INTERVAL RETENTION METRICS_ADDRESS",
)
DKVCTL_SETTINGS = (
    *CLIENT_SETTINGS,
    *_names("DKVCTL_", "TIMEOUT CONSISTENCY PIN OUTPUT CERTS_DIR DASHBOARD_SECRET"),
    *_BACKUP_SETTINGS,
)
DKV_SETTINGS = (
    *_names(
        "DKV_",
        """
        ENV_FILE NAME DATA_DIR LISTEN_PEER_ADDRESS LISTEN_CLIENT_ADDRESS LISTEN_ALL_INTERFACES
        INITIAL_CLUSTER INITIAL_CLUSTER_STATE INITIAL_CLUSTER_TOKEN HOST ADVERTISE_NODES
        CERTS PEER_CERT_FILE PEER_KEY_FILE PEER_TRUSTED_CA_FILE CERT_FILE KEY_FILE TRUSTED_CA_FILE
        INSECURE HEARTBEAT_INTERVAL_MS ELECTION_TIMEOUT_MS LOG_KEEP_ALL LOG_KEEP_ENTRIES
        LOG_KEEP_BYTES HISTORY_VERSIONS_MAX HISTORY_BYTES_MAX LONG_HISTORY_BYTES_MAX
        QUOTA FEATURE_LEVEL_MAX METRICS_ADDRESS LISTEN_ETCD ETCD_CERT ETCD_KEY ETCD_CLIENT_CA
        ETCD_CLIENT_CERT_AUTH ETCD_SHARED_USER ETCD_OPEN ADVERTISE_ETCD ETCD_MEMORY_MAX ETCD_VERSION
        SLOW_REQUEST_MS VALUE_BYTES_MAX TXN_OPS_MAX LOG_FORMAT LOG_LEVEL
        """,
    ),
    *_BACKUP_SETTINGS,
)
# The settings whose value is a path already.
PATH_SETTINGS = (
    *_names("DKVCTL_", "BUNDLE CERTS CERT KEY CACERT CERTS_DIR"),
    *_names("DKV_", "DATA_DIR CERTS ETCD_CERT ETCD_KEY ETCD_CLIENT_CA BACKUP_IDENTITY"),
    *(name for name in DKV_SETTINGS if name.endswith("_FILE")),
)
_PATH_OR_SECRET = frozenset(
    (*PATH_SETTINGS, "DKV_BACKUP_RECIPIENT", "DKVCTL_PASSPHRASE", "DKVCTL_DASHBOARD_SECRET")
)
# `dkvctl watch` sets DKV_KEY for its command. Nothing else that dkv sets resembles a setting.
_KNOWN_NAMES = frozenset((*DKVCTL_SETTINGS, *DKV_SETTINGS, "DKV_KEY"))
# One slip from `DKV_`, but common in other programs, as in DEV_HOST or KV_NAME.
_FOREIGN_PREFIXES = ("AKV_", "DAV_", "DEV_", "KV_")


def check_spelling(
    settings: Iterable[str],
    given: Collection[str] = (),
    variables: Mapping[str, str] = os.environ,
    locations: Mapping[str, str] | None = None,
) -> None:
    """Refuse a variable that was probably meant to be one of the unset `settings`.

    Args:
        settings: The variables that this program reads.
        given: The settings that have a value from elsewhere, such as the command line.
        variables: The variables to check. An empty one counts as unset.
        locations: The file and line of each variable that is not from the environment.

    Raises:
        Misconfigured: A variable is misspelt.
    """
    spellings = {_normalize(setting): setting for setting in settings}
    # The other prefix is an easy mistake, because it is dkvctl that reads DKV_BACKUP_URL.
    spellings |= {
        _normalize(setting.replace("DKV_", "DKVCTL_")): setting
        for setting in spellings.values()
        if setting.replace("DKV_", "DKVCTL_") not in _KNOWN_NAMES
    }
    _refuse_lookalikes(spellings, given, variables, locations or {})


def check_target_prefix() -> None:
    """Refuse a variable such as DKV_BUNDLE, if the one with the prefix `DKVCTL_` is unset.

    Applications use such names for their own purposes, so call this only before falling back to a
    cluster that the variable may have been meant to replace.

    Raises:
        Misconfigured: There is such a variable.
    """
    spellings = {_normalize(name.replace("DKVCTL_", "DKV_")): name for name in TARGET_SETTINGS}
    _refuse_lookalikes(spellings, (), os.environ, {})


def _refuse_lookalikes(
    spellings: Mapping[str, str],
    given: Collection[str],
    variables: Mapping[str, str],
    locations: Mapping[str, str],
) -> None:
    """Raise if a variable resembles a key of `spellings` whose value, a setting, is unset."""
    file_spellings = {f"{right}FILE": setting for right, setting in spellings.items()}
    file_spellings |= {
        f"{right}PATH": setting
        for right, setting in spellings.items()
        if setting in _PATH_OR_SECRET
    }
    for name in filter(_may_be_misspelt, variables):
        typed = _normalize(name)
        direct_matches = _find_matches(typed, spellings)
        matches = direct_matches or _find_matches(typed, file_spellings)
        unset = [match for match in matches if match not in given and not variables.get(match)]
        if unset and variables[name]:
            location = f"{locations[name]}: " if name in locations else "the environment variable "
            advice = _advise(unset, names_file=not direct_matches)
            raise Misconfigured(f"{location}{printable(name)} is not a setting; {advice}")


def _find_matches(typed: str, spellings: Mapping[str, str]) -> list[str]:
    if typed in spellings:
        return [spellings[typed]]
    return [setting for right, setting in spellings.items() if _is_one_slip(typed, right)]


def _advise(settings: list[str], *, names_file: bool) -> str:
    choices = " or ".join(settings)
    if not names_file or all(setting in PATH_SETTINGS for setting in settings):
        return f"rename it to {choices}, or unset it"
    # Renaming would make the file's name the value, such as the passphrase.
    advice = f"unset it, and set {choices} to the value itself instead of a file's name"
    return advice + (", or pass --recipients-file" if "DKV_BACKUP_RECIPIENT" in settings else "")


def _may_be_misspelt(name: str) -> bool:
    if name in _KNOWN_NAMES or name.upper().startswith(_FOREIGN_PREFIXES):
        return False
    # A slip leaves two letters of the prefix. This saves comparing most of the environment.
    return len({*"DKV"}.intersection(_normalize(name)[:4])) >= 2


def _normalize(name: str) -> str:
    return name.upper().replace("_", "").replace("-", "")


def _is_one_slip(typed: str, right: str) -> bool:
    """Return whether one letter was added, omitted, replaced, or swapped with the next."""
    start = len([*takewhile(bool, map(operator.eq, typed, right, strict=False))])
    typed = typed[start:]
    right = right[start:]
    return right in (typed[1:], typed[1::-1] + typed[2:]) or right[1:] in (typed, typed[1:])
