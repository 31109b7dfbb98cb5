"""The commands that `dkv local` prints reach its own cluster, whatever the user did before."""

import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from dkv import Client
from tests.support.processes.local import Local
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S

ROOT = Path(__file__).parents[3]
README_EXAMPLE = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[0]

Checkout = Callable[[str], Local]


@pytest.fixture
def checkout(tmp_path: Path) -> Iterator[Checkout]:
    """Creates directories in which the same user runs `dkv local`."""
    clusters: list[Local] = []

    def create(name: str) -> Local:
        (tmp_path / name).mkdir()
        local = Local(tmp_path / name)
        local.environment["XDG_CONFIG_HOME"] = str(tmp_path / "config")
        clusters.append(local)
        return local

    yield create
    for local in clusters:
        if local.process is not None:
            local.stop()


def follow_instructions(local: Local, *, is_default: bool) -> None:
    """Run the printed commands and the README's program, and check where their writes went."""
    section = local.output.partition("Try these commands")[2].partition("\n\n")[0]
    *commands, dashboard = section.splitlines()[1:]
    setup = re.findall(r"^  (.*export .*)", local.output, re.MULTILINE)
    assert bool(setup) != is_default, local.output
    program = shlex.join([sys.executable, "-c", README_EXAMPLE])
    environment = local.environment | {"DKVCTL_TIMEOUT": "60s"}
    script = "\n".join([*commands, *setup, program])
    subprocess.run(["sh", "-ec", script], cwd=local.directory, env=environment, check=True)
    with Client(bundle=local.directory / ".dkv/certs/admin.dkvkey", timeout=WAIT_TIMEOUT_S) as kv:
        assert kv.delete("greeting").count == kv.delete("config/workers").count == 1
    if find_spec("aiohttp"):
        # The default port may be in use on this machine.
        command = [*shlex.split(dashboard), f"--listen=127.0.0.1:{free_ports(1)[0]}"]
        with subprocess.Popen(
            command, cwd=local.directory, env=environment, stdout=subprocess.PIPE, text=True
        ) as process:
            link = process.stdout.readline()
            process.terminate()
        assert link.startswith("http://")


def test_second_checkout_on_the_same_ports(checkout: Checkout) -> None:
    first = checkout("first")
    first.start()
    first.stop()
    second = checkout("second checkout")
    second.ports = first.ports
    second.start()
    follow_instructions(second, is_default=True)


@pytest.mark.nightly
def test_second_checkout_while_the_first_is_running(checkout: Checkout) -> None:
    first = checkout("first")
    first.start()
    second = checkout("second checkout")
    second.start()
    follow_instructions(second, is_default=False)
    follow_instructions(first, is_default=True)


@pytest.mark.nightly
def test_moved_and_then_deleted_cluster(checkout: Checkout) -> None:
    local = checkout("old")
    local.start()
    local.stop()
    moved = checkout("new")
    moved.ports = local.ports
    (local.directory / ".dkv").rename(moved.directory / ".dkv")
    moved.start()
    follow_instructions(moved, is_default=True)
    moved.stop()
    shutil.rmtree(moved.directory / ".dkv")
    moved.start()
    follow_instructions(moved, is_default=True)


@pytest.mark.parametrize("name", ["production", pytest.param("local", marks=pytest.mark.nightly)])
def test_users_own_context_stays_current(checkout: Checkout, name: str) -> None:
    local = checkout("checkout")
    assert not local.ctl("context", "save", name, "--insecure", "--endpoint=127.0.0.1:1").returncode
    before = local.ctl("context", "show").stdout
    local.start()
    follow_instructions(local, is_default=False)
    assert local.ctl("context", "show").stdout == before


@pytest.mark.nightly
@pytest.mark.parametrize("is_config_writable", [True, False])
@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"DKVCTL_ENDPOINT": "127.0.0.1:1", "DKVCTL_INSECURE": "1"},
        {"DKVCTL_BUNDLE": "/nowhere.dkvkey", "DKVCTL_CONTEXT": "production"},
        {"DKVCTL_CERTS": "/nowhere", "DKVCTL_KEY": "/nowhere.key"},
    ],
    ids=lambda variables: "+".join(variables) or "none",
)
def test_variables_and_unwritable_configuration(
    checkout: Checkout, variables: dict[str, str], is_config_writable: bool
) -> None:
    local = checkout("checkout")
    local.environment |= variables
    if not is_config_writable:  # Permissions would not stop root.
        Path(local.environment["XDG_CONFIG_HOME"]).touch()
    local.start()
    follow_instructions(local, is_default=is_config_writable and not variables)
