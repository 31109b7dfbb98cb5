"""Options and variables of `dkv` that contradict each other."""

import pytest

from dkv.actors.settings import Settings, check_settings
from dkv.cli.node.main import _settings, _typed, dkv
from dkv.ids import Address

OLD = "n1=10.0.0.1:2380,n2=10.0.0.2:2380"


def settings(monkeypatch: pytest.MonkeyPatch, *typed: str, **variables: str) -> Settings:
    for name, value in variables.items():
        monkeypatch.setenv(f"DKV_{name.upper()}", value)
    context = dkv.make_context("dkv", ["--insecure", *typed], auto_envvar_prefix="DKV")
    made = _settings(context.params, _typed(context))
    check_settings(made)
    return made


def test_a_typed_join_wins_over_addresses_in_a_variable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    told = settings(monkeypatch, "--join=10.1.0.2:3000", initial_cluster=OLD, advertise_nodes=OLD)
    assert told.members == {
        "n1": Address("10.0.0.1", 2380)
    }  # only its own address: the cluster knows the others
    assert told.contacts == (Address("10.1.0.2", 3000),)


@pytest.mark.parametrize("where", ["typed", "variable"])
def test_addresses_from_the_same_source_as_join_are_kept(
    monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    if where == "typed":
        told = settings(monkeypatch, f"--initial-cluster={OLD}", "--join=10.1.0.2:3000")
    else:
        told = settings(monkeypatch, initial_cluster=OLD, join="10.1.0.2:3000")
    assert set(told.members) == {"n1", "n2"}
