"""Import directions: which part may import which other part, read from the source.

cli ──▶ actors ──▶ dkv            dkv/raft imports no other part but messages and values
"""

import ast
import subprocess
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from graphlib import TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[3]
SERVER = ("dkv_actors", "dkv.cluster", "dkv.kv", "dkv.messages", "dkv.raft")
OWN = ("cli", "actors", "dkv", "tests")

# Folder of actors/ → the folders there that it may import. An actor never imports another one.
ACTORS = {
    "gateway": {"net"},
    "consensus": set(),
    "log": {"storage"},
    "machine": set(),
    "storage": set(),
    "net": {"gateway"},
    "process": {"net", "storage", "gateway"},
}

# The standard library that the pure part may use: nothing that waits, reads files or draws numbers.
PURE = {
    "array",
    "binascii",
    "bisect",
    "collections",
    "contextlib",
    "ctypes",  # see ONLY_IN
    "dataclasses",
    "enum",
    "functools",
    "gc",
    "hashlib",
    "heapq",
    "ipaddress",
    "itertools",
    "msgpack",
    "msgspec",
    "random",
    "re",
    "operator",
    "struct",
    "types",
    "typing",
    "zlib",
}

# Module → the only files that may import it.
ONLY_IN = {
    "zmq": (
        "actors/dkv_actors/net/*.py",
        "actors/dkv_actors/process/event_loop.py",
        "actors/dkv_actors/process/network.py",
        "dkv/client/*.py",
        "dkv/bench/connection.py",
        "dkv/bench/generator.py",
        "dkv/conformance/harness.py",
        "dkv/testing/cluster.py",
    ),
    "sqlite3": (
        "actors/dkv_actors/storage/sqlite.py",
        "actors/dkv_actors/storage/log_db.py",
        "actors/dkv_actors/storage/state_db.py",
    ),
    "sqlitedict": ("actors/dkv_actors/storage/local_settings.py",),
    "msgpack": ("dkv/packing.py", "dkv/conformance/*.py"),
    "msgspec": ("dkv/messages/codec.py",),
    "nacl": (
        "dkv/security/*.py",
        "cli/dkv_cli/certs/*.py",
        "dkv/etcd/auth/passwords.py",
        "dkv/etcd/auth/tokens.py",
    ),
    "cryptography": ("dkv/security/issuing/x509_files.py", "dkv/etcd/transport/tls.py"),
    "aiohttp": ("dkv/dashboard/*.py", "dkv/etcd/health.py", "dkv/etcd/transport/json_gateway.py"),
    "grpclib": ("dkv/etcd/grpc_*.py", "dkv/etcd/import_source.py"),
    "h2": ("dkv/etcd/grpc_*.py",),
    "google": ("dkv/etcd/transport/protobuf_codec.py",),
    "click": ("cli/*.py",),
    "rich": ("cli/*.py",),
    "time": (
        "actors/dkv_actors/process/*.py",
        "actors/dkv_actors/net/*.py",
        "actors/dkv_actors/storage/*.py",
        "dkv/host/resolver.py",
        "cli/*.py",
        "dkv/client/engine.py",
        "dkv/client/connections.py",
        "dkv/client/gevent_compat.py",
        "dkv/testing/node.py",
    ),
    "datetime": ("dkv/security/dates.py", "actors/dkv_actors/process/logger.py", "cli/*.py"),
    "signal": ("actors/dkv_actors/process/*.py", "dkv/host/resolver.py", "cli/*.py"),
    "logging": ("actors/dkv_actors/process/*.py", "cli/*.py"),
    "asyncio": (
        "dkv/testing/cluster.py",
        *[
            f"dkv/client/{name}.py"
            for name in (
                "async_client",
                "background_thread",
                "lease",
                "lock",
                "loop_client",
                "watch",
            )
        ],
        "cli/*.py",
    ),
    "threading": (
        "actors/dkv_actors/process/*.py",
        "actors/dkv_actors/net/authenticator.py",
        "actors/dkv_actors/storage/local_settings.py",
        "actors/dkv_actors/storage/state_writer.py",
        "dkv/client/gevent_compat.py",
        "dkv/client/sync_wrappers.py",
        "actors/dkv_actors/net/mailbox.py",  # the log may send letters from the second thread
        "dkv/host/resolver.py",
        "cli/*.py",
    ),
    "secrets": ("dkv/security/*.py", "cli/*.py"),
    "socket": (
        "actors/dkv_actors/process/http_server.py",
        "dkv/host/tcp_port.py",
        "actors/dkv_actors/net/descriptors.py",
        "dkv/host/resolver.py",
        "dkv/client/*.py",
        "cli/*.py",
    ),
    "prometheus_client": ("actors/dkv_actors/process/metrics.py",),
    "ctypes": ("actors/*.py", "cli/*.py"),
    "uuid": (),
    "pickle": (),
}


class Import(NamedTuple):
    file: str
    module: str
    names: tuple[str, ...]

    @property
    def top(self) -> str:
        """The package, or for dkv's own modules the folder at the top of the project."""
        parts = self.module.split(".")
        return parts[1] if parts[:2] in (["dkv", "actors"], ["dkv", "cli"]) else parts[0]


def _imports_of(path: Path) -> Iterator[Import]:
    file = path.relative_to(ROOT).as_posix()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield Import(file, alias.name, ())
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{file}: imports are written in full"
            assert node.module
            names = tuple(alias.name for alias in node.names)
            yield Import(file, node.module, names)
            for name in names:  # `from dkv.raft import leader` is an import of dkv.raft.leader
                if (ROOT / node.module.replace(".", "/") / f"{name}.py").exists():
                    yield Import(file, f"{node.module}.{name}", ())


IMPORTS = [
    found
    for directory in ("dkv", "actors", "cli")
    for path in sorted((ROOT / directory).rglob("*.py"))
    for found in _imports_of(path)
]


def _in(directory: str, *but: str) -> list[Import]:
    inside = [i for i in IMPORTS if i.file.startswith(directory)]
    return [i for i in inside if not any(i.file.startswith(x) for x in but)]


def _own(imports: list[Import]) -> list[Import]:
    return [i for i in imports if i.top in OWN]


def test_the_scan_sees_the_source() -> None:
    assert {i.top for i in IMPORTS} >= {"dkv", "actors", "zmq", "sqlite3", "msgpack"}
    assert Import("actors/dkv_actors/log/log.py", "dkv.raft.configuration", ()) in IMPORTS


def test_actors_and_cli_are_imported_as_parts_of_dkv() -> None:
    """Under their short names they exist only in a checkout, and would be loaded a second time."""
    tests = [found for path in (ROOT / "tests").rglob("*.py") for found in _imports_of(path)]
    assert [i for i in IMPORTS + tests if i.module.split(".")[0] in ("actors", "cli")] == []


def test_cli_imports_actors_and_actors_import_dkv_never_the_reverse() -> None:
    assert [i for i in _own(_in("dkv/", "dkv/testing/")) if i.top != "dkv"] == []
    assert [i for i in _in("", "dkv/testing/") if i.module.startswith("dkv.testing")] == []
    assert [i for i in _own(_in("actors/")) if i.top not in ("actors", "dkv")] == []
    assert [i for i in _own(_in("cli/")) if i.top == "tests"] == []


def test_no_files_import_each_other_in_a_circle() -> None:
    """Imports for types and imports inside functions count too."""
    graph: TopologicalSorter[str] = TopologicalSorter()
    for found in _own(IMPORTS):
        path = found.file.removeprefix("dkv/").removesuffix(".py").removesuffix("__init__")
        names = [ROOT / found.module.replace(".", "/") / f"{name}.py" for name in found.names]
        if not (names and all(map(Path.exists, names))):  # else it takes only modules of a package
            graph.add(f"dkv/{path}".rstrip("/").replace("/", "."), found.module)
    graph.prepare()  # raises CycleError, which names the circle


def test_raft_imports_only_messages_values_and_itself() -> None:
    allowed = {
        f"dkv.{name}"
        for name in ("counters", "errors", "health", "ids", "limits", "packing", "release")
    }
    strangers = [
        i
        for i in _own(_in("dkv/raft/"))
        if i.module not in allowed and not i.module.startswith(("dkv.raft", "dkv.messages"))
    ]
    assert strangers == []


def test_the_state_machine_does_not_import_raft() -> None:
    assert [i for i in _in("dkv/kv/") if i.module.startswith(("dkv.raft", "dkv.client"))] == []


def test_the_core_has_no_io() -> None:
    impure_on_purpose = (
        "dkv/client/",
        "dkv/security/",
        "dkv/testing/",
        "actors/dkv_actors/settings.py",
        "dkv/host/files.py",
        "dkv/host/resolver.py",
        "dkv/host/variables.py",
    )
    impure = [i for i in _in("dkv/", *impure_on_purpose) if i.top not in PURE and i.top != "dkv"]
    assert impure == []


def test_the_history_checker_does_not_import_the_store_that_it_checks() -> None:
    """Nor does it need a package: text in, a verdict out."""
    inside = _in("dkv/linearizability/")
    allowed = (PURE - {"msgpack", "msgspec", "random"}) | {"json", "base64"}
    assert [i for i in inside if i.top not in allowed and i.top not in OWN] == []
    own = [i.module for i in _own(inside) if not i.module.startswith("dkv.linearizability")]
    assert set(own) == {"dkv.errors"}


def test_random_generators_are_parameters() -> None:
    """The class `Random` may be imported as the type of a parameter. Only a node draws its seed,
    and a client the ids of leases."""
    drawn = [
        i
        for i in _in("dkv/", "dkv/client/sync_methods.py", "dkv/client/async_methods.py")
        + _in("actors/", "actors/dkv_actors/process/start.py")
        if i.top == "random" and i.names != ("Random",)
    ]
    assert drawn == []


@pytest.mark.parametrize("module", sorted(ONLY_IN))
def test_few_files_use_each_resource(module: str) -> None:
    allowed = ONLY_IN[module]
    elsewhere = [
        i.file for i in IMPORTS if i.top == module and not any(fnmatch(i.file, a) for a in allowed)
    ]
    assert elsewhere == []


@pytest.mark.parametrize("directory", ACTORS)
def test_each_folder_of_actors_imports_only_the_allowed_ones(directory: str) -> None:
    """Actors exchange letters. `assembly.py` builds them, and `process/` runs what it built."""
    imported = {i.module.split(".")[2] for i in _in(f"actors/{directory}/") if i.top == "actors"}
    assert (
        imported - {directory} - {f.stem for f in (ROOT / "actors").glob("*.py")}
        <= ACTORS[directory]
    )


def test_the_client_imports_neither_the_server_nor_its_parts() -> None:
    assert [i for i in _in("dkv/client/") if i.module.startswith((*SERVER, "dkv_cli."))] == []


def test_the_load_generator_imports_no_part_of_the_server() -> None:
    """It measures the server from outside. The client does not import the load generator."""
    used = {i.module for i in _in("cli/dkv_cli/bench/") if i.module.startswith(SERVER)}
    assert used <= {"dkv.messages.address"}  # the names of the actors
    assert [i for i in _in("dkv/client/") if i.module.startswith("dkv_cli.bench")] == []


def test_the_conformance_kit_imports_neither_server_nor_client() -> None:
    """It tests both against the protocol page. A mistake in shared code would hide in both."""
    inside = _own(_in("dkv/conformance/"))
    assert [i for i in inside if i.module.startswith((*SERVER, "dkv.client"))] == []


def test_an_application_that_imports_the_client_loads_little() -> None:
    script = "import sys, dkv.client; print(*sys.modules)"
    run = subprocess.run(
        (sys.executable, "-c", script), cwd=ROOT, capture_output=True, text=True, check=True
    )
    loaded = set(run.stdout.split())
    unwanted = (
        "dkv_actors",
        "asyncio",
        "dkv_cli",
        "dkv_cli.bench",
        "dkv.raft",
        "dkv.kv",
        "sqlite3",
        "sqlitedict",
        "click",
        "rich",
    )
    assert loaded.isdisjoint(unwanted)
