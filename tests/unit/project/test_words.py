"""One name per thing: old names that misled readers do not return to dkv/, actors/ and cli/.

Names of modules, classes, functions, parameters and attributes are checked. Texts are not, because
files on disk, error codes and log lines keep some of the old words.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]

# Old → new. A word in small letters may not be part of any name; `journal` forbids `log_journal`
# and `SqliteJournal`. A word with a capital may not be the name of a class.
FORBIDDEN = {
    # storage
    "witness": "watermark",
    "testimony": "watermark",
    "journal": "log_store, or log_db for the file",
    "notebook": "local_settings",
    "Margin": "DiskSpace",
    "Scan": "check_store",
    "Staging": "SnapshotReceiver",
    "Copying": "SnapshotSender",
    # event loops, network, process
    "Shell": "EventLoop",
    "Desk": "HostedActor",
    "Monitor": "HttpServer",
    "Garbage": "GcSettings",
    "announcer": "logger",
    "doorkeeper": "zap_handler",
    "Doors": "AllowedKeys",
    # gateway
    "ledger": "pending_requests",
    "Slip": "ReplyAddress",
    "Company": "ActiveClients",
    "gathering": "status",
    # Raft
    "handover": "transfer",
    "reign": "config_history",
    "reigns": "config_history",
    "Seat": "MemberRecord",
    "PostOffice": "PeerFilter",
    "Charter": "ClusterIdentity",
    "Founding": "ClusterSeed",
    "introductions": "address_book",
    "holdings": "acknowledged",
    "Patience": "ApplyDelay",
    "Weight": "LogSize",
    # the state and its hash
    "Notes": "ReportedHashes",
    "Noted": "StateHashed",
    "Sums": "State.hashes",
    "Sweep": "compact",
    "Spread": "space_usage",
    # letters
    "Condemn": "DeclareDataLost",
    "Misfit": "ClusterMismatched",
    "Suggest": "ProposeCompaction",
    "Led": "LeaderChanged",
    "Heard": "LeaderHeard",
    "Told": "LeaderAnswered",
    # programs
    "Roll": "NodeSet",
    "Hub": "ClusterModel",
    "Ring": "RecentLog",
    "Site": "Routes",
    "outlook": "change_preview",
}


def _words(name: str) -> set[str]:
    """`SqliteLogStore` and `sqlite_log_store` both consist of sqlite, log and store."""
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}


def _names(path: Path) -> Iterator[str]:
    """Every name in a file, and those of its module and folders."""
    yield from path.relative_to(ROOT).with_suffix("").parts
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.Name(id=name):
                yield name
            case ast.AsyncFunctionDef(name=name) | ast.Attribute(attr=name) | ast.arg(arg=name):
                yield name


def _places() -> dict[str, set[str]]:
    """Name, or word of a name → the files that use it."""
    found: dict[str, set[str]] = {}
    for folder in ("dkv", "actors", "cli"):
        for path in (ROOT / folder).rglob("*.py"):
            for name in _names(path):
                for key in (name, *_words(name)):
                    found.setdefault(key, set()).add(str(path.relative_to(ROOT)))
    return found


PLACES = _places()


def test_names_are_split_into_words() -> None:
    assert _words("SqliteLogStore") == _words("_sqlite_log_store") == {"sqlite", "log", "store"}
    assert _words("SUCCESSOR_UNFIT") == {"successor", "unfit"}
    assert {"EventLoop", "event", "loop", "event_loop"} <= PLACES.keys()


@pytest.mark.parametrize("old", FORBIDDEN)
def test_an_old_name_does_not_return(old: str) -> None:
    assert sorted(PLACES.get(old, ())) == [], f"it is called {FORBIDDEN[old]} now"


def test_no_class_name_is_used_twice() -> None:
    files: dict[str, list[str]] = {}
    for folder in ("dkv", "actors", "cli"):
        for path in (ROOT / folder).rglob("*.py"):
            for node in ast.parse(path.read_text()).body:
                if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                    files.setdefault(node.name, []).append(str(path.relative_to(ROOT)))
    assert {name: found for name, found in files.items() if len(found) > 1} == {}
