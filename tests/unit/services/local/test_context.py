"""Which contexts `dkv local` may replace, and how it tells the user to reach its cluster."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from dkv.client._config.contexts import Context, context_path, current_name, find_context
from dkv_services.admin.contexts import save_context, use_context
from dkv_services.local.console import format_dkvctl
from dkv_services.local.context import LocalContext

FIRST = Context("local", ("127.0.0.1:3000",), "/a/admin.cert", "/a/admin.key", "/a/trust")
SECOND = Context("local", ("127.0.0.1:3000",), "/b/admin.cert", "/b/admin.key", "/b/trust")


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "dkv"


def start_and_stop(context: Context) -> LocalContext:
    with closing(LocalContext(context, Path(context.cert).with_suffix(".dkvkey"))) as saved:
        return saved


def test_context_passes_to_the_next_cluster() -> None:
    for context in (FIRST, SECOND):
        assert start_and_stop(context).options == "--context local"
        assert (find_context("local"), current_name()) == (context, "local")


def test_cluster_that_had_the_context_is_named(config: Path) -> None:
    first, second = (
        FIRST._replace(cacert=str(config.parent / name / "certs/trust")) for name in ("old", ".dkv")
    )
    assert "switched" not in start_and_stop(first).note
    assert "switched" not in start_and_stop(first._replace(endpoints=("127.0.0.1:4000",))).note
    assert start_and_stop(second).note.splitlines()[1:] == [
        "The context local has switched to this cluster from the one in old."
    ]


def test_running_cluster_keeps_its_context() -> None:
    with closing(LocalContext(FIRST, None)):
        assert start_and_stop(SECOND).options == "--bundle /b/admin.dkvkey"
    assert find_context("local") == FIRST


def test_context_that_the_user_saved_again_is_kept() -> None:
    start_and_stop(FIRST)
    save_context(FIRST)
    assert start_and_stop(FIRST).options == "--context local"
    assert start_and_stop(SECOND).options == "--bundle /b/admin.dkvkey"
    assert find_context("local") == FIRST


@pytest.mark.parametrize(("old", "new"), [("127.0.0.1", "kv.example"), ("{", "corrupt")])
def test_context_that_the_user_edited_is_kept(old: str, new: str) -> None:
    start_and_stop(FIRST)
    path = context_path("local")
    text = path.read_text().replace(old, new)
    path.write_text(text)
    assert start_and_stop(FIRST).options == "--bundle /a/admin.dkvkey"
    assert path.read_text() == text


def test_current_context_is_not_switched() -> None:
    save_context(FIRST._replace(name="production"))
    use_context("production")
    assert "the current context is production" in start_and_stop(SECOND).note
    assert (find_context("local"), current_name()) == (SECOND, "production")


def test_current_context_without_a_file_is_replaced() -> None:
    save_context(FIRST._replace(name="gone"))
    use_context("gone")
    context_path("gone").unlink()
    start_and_stop(FIRST)
    assert current_name() == "local"


def test_files_are_named_if_neither_context_nor_bundle_was_written(config: Path) -> None:
    config.write_text("a file where the directory should be")
    with closing(LocalContext(FIRST, None)) as saved:
        assert saved.options == "--certs /a --endpoint 127.0.0.1:3000"
        assert saved.note.endswith("export DKVCTL_CERTS=/a DKVCTL_ENDPOINT=127.0.0.1:3000")


@pytest.mark.parametrize(
    ("script", "command"),
    [
        ("bin/dkvctl", "bin/dkvctl"),
        ("dkvctl", "./dkvctl"),
        ("bin/other", "/nowhere/python -m dkv_cli.ctl.main"),
    ],
)
def test_dkvctl_is_found_without_being_next_to_python(
    monkeypatch: pytest.MonkeyPatch, script: str, command: str
) -> None:
    Path("bin").mkdir()
    Path(script).touch()
    monkeypatch.setattr(sys, "argv", [str(Path(script).with_name("dkv"))])
    monkeypatch.setattr(sys, "executable", "/nowhere/python")
    assert format_dkvctl() == command
