"""Import rules that the contracts in .importlinter cannot express."""

import subprocess
import sys

import grimp


def test_importing_the_client_loads_no_server_or_cli_code() -> None:
    script = "import sys, dkv.client; print(*sys.modules)"
    loaded_modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    unwanted_modules = {
        "dkv_actors",
        "dkv_cli",
        "dkv.raft",
        "dkv.kv",
        "asyncio",
        "sqlite3",
        "click",
    }
    assert unwanted_modules.isdisjoint(loaded_modules)


def test_only_mutants_import_test_modules() -> None:
    graph = grimp.build_graph("tests", cache_dir=None)
    violations = [
        f"{importer} imports {module}"
        for module in graph.modules
        if ".test_" in module or module.endswith(".conftest")
        for importer in graph.find_modules_that_directly_import(module)
        if not importer.startswith("tests.simulation.mutants.")
    ]
    assert not violations, "move the shared code to tests/support"
