"""Saved contexts: reading leaves no trace, and a context of another cluster is never replaced."""

from pathlib import Path

import pytest

from dkv.admin.contexts import delete_context, offer_context, save_context, use_context
from dkv.client.contexts import Context, all_contexts, current_name, find_context
from dkv.errors import Misconfigured

PRODUCTION = Context("production", ("kv.example:3000",), "/p/me.cert", "/p/me.key", "/p/trust")
LOCAL = Context("local", ("127.0.0.1:3000",), "/l/admin.cert", "/l/admin.key", "/l/trust")


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("ENDPOINT", "CONTEXT", "INSECURE"):
        monkeypatch.delenv(f"DKVCTL_{name}", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return tmp_path / "dkv"


def test_a_saved_context_comes_back() -> None:
    save_context(PRODUCTION)
    assert find_context("production") == PRODUCTION
    assert all_contexts() == ([PRODUCTION], "")


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", "\0", '{"endpoints": 5}', '{"endpoints": ["a:1"], "insecure": "no"}']
)
def test_a_damaged_file_is_reported_in_a_sentence_and_can_be_deleted(
    config: Path, text: str
) -> None:
    save_context(PRODUCTION)
    use_context("production")
    (config / "contexts" / "production.json").write_text(text)
    with pytest.raises(Misconfigured, match=r"production\.json is damaged: save .* or delete it"):
        find_context("production")
    delete_context("production")
    assert all_contexts() == ([], "")


# -- a cluster that has just been started --------------------------------------------------------
def test_the_first_context_becomes_current() -> None:
    assert offer_context(LOCAL) == ("", "")
    assert (find_context("local"), current_name()) == (LOCAL, "local")
    moved = LOCAL._replace(endpoints=("127.0.0.1:4000",))
    assert offer_context(moved) == ("", "")
    assert find_context("local") == moved


def test_the_current_context_of_another_cluster_stays_current() -> None:
    save_context(PRODUCTION)
    use_context("production")
    options, remark = offer_context(LOCAL)
    assert options == " --context local"
    assert "`dkvctl context use local`" in remark
    assert (find_context("local"), current_name()) == (LOCAL, "production")


def test_a_context_of_another_cluster_is_not_replaced() -> None:
    for taken in (PRODUCTION, Context("production", ("a:1",), insecure=True)):
        save_context(taken)
        options, remark = offer_context(LOCAL._replace(name="production"))
        assert options == ""
        assert "export DKVCTL_ENDPOINT=127.0.0.1:3000 DKVCTL_CERT=/l/admin.cert" in remark
        assert find_context("production") == taken


def test_if_nothing_can_be_saved_the_answer_names_another_way(config: Path) -> None:
    config.write_text("a file where the folder should be")
    options, remark = offer_context(LOCAL)
    assert options == ""
    assert "was not saved" in remark
    assert "export DKVCTL_ENDPOINT=" in remark


def test_variables_that_name_another_cluster_are_taken_into_account(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DKVCTL_ENDPOINT", "kv.example:3000")
    assert offer_context(LOCAL) == (" --context local", "")
