"""Options and variables of `dkv` and what they mean together."""

from pathlib import Path

import pytest

from dkv.errors import Misconfigured
from dkv.ids import Address
from dkv_actors.settings import Settings, check_settings
from dkv_cli.node.main import _settings, _typed, dkv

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


@pytest.mark.parametrize(
    ("typed", "peer", "client", "contact"),
    [
        ("n1,n2", "n1:2380", "n1:3000", "n2:3000"),
        ("n1,n2 --host={name}.x --listen-client-address=:7", "n1.x:2380", "n1.x:7", "n2.x:7"),
        ("n1=a,n2=[::2] --listen-peer-address=:7", "a:7", "a:3000", "[::2]:3000"),
        ("n1=a:1/2,n2=a:3/4", "a:1", "a:2", "a:4"),
        ("n1=a:1,n2=b:1", "a:1", "None", "b:3000"),  # as in 0.3, clients are told nothing
        ("n1,n2 --advertise-nodes=n1=c:1,n2=c:2", "n1:2380", "c:1", "c:2"),
        ("n2", "n1:2380", "n1:3000", "n2:3000"),
        ("n2=b --host=::1", "[::1]:2380", "[::1]:3000", "b:3000"),
        ("n2=b --listen-peer-address=a:1", "a:1", "a:3000", "b:3000"),
    ],
)
def test_a_node_finds_its_addresses_and_whom_to_ask(
    monkeypatch: pytest.MonkeyPatch, typed: str, peer: str, client: str, contact: str
) -> None:
    told = settings(monkeypatch, "--initial-cluster", *typed.split())
    assert (str(told.members["n1"]), str(told.advertised.get("n1"))) == (peer, client)
    assert [str(address) for address in told.contacts] == [contact]
    assert told.joining is not typed.startswith("n1")


@pytest.mark.parametrize(
    ("typed", "complaint"),
    [
        ("n1,n2 --host=x", "two members have the same address"),
        ("n1,n2 --host={nmae}.x", "--host"),
        ("n1,n2 --host={name}:2380", "--host"),
        ("n1=a:1/0", "the port must be"),
        ("n1,,n2", "node name"),
    ],
)
def test_unusable_founders_are_refused(
    monkeypatch: pytest.MonkeyPatch, typed: str, complaint: str
) -> None:
    with pytest.raises(Misconfigured, match=complaint):
        settings(monkeypatch, "--initial-cluster", *typed.split())


def test_a_single_file_overrides_its_part_of_the_folder() -> None:
    context = dkv.make_context("dkv", ["--name=a", "--certs=c", "--peer-key-file=k"])
    files = ("c/a.cert", "k", "c/trust", "c/server.cert", "c/server.key", "c/trust")
    assert _settings(context.params, set()).files == tuple(map(Path, files))


def test_no_option_has_the_name_of_a_variable_that_kubernetes_sets() -> None:
    """A Service called dkv puts DKV_PORT… and DKV_SERVICE_… into every pod."""
    names = [str(option.name) for option in dkv.params]
    assert not [name for name in names if name.split("_")[0] in ("port", "service", "peers")]


@pytest.mark.parametrize(
    ("typed", "bootstraps_alone"),
    [
        ("", True),
        ("--host=a", True),
        ("--initial-cluster=n1=a", True),
        ("--initial-cluster=n1=a --initial-cluster-state=existing", False),
        ("--initial-cluster=n1,n2", False),
        ("--initial-cluster=n2", False),
        ("--join=a:1", False),
    ],
)
def test_the_options_tell_whether_an_empty_node_would_bootstrap_alone(
    monkeypatch: pytest.MonkeyPatch, typed: str, bootstraps_alone: bool
) -> None:
    assert settings(monkeypatch, *typed.split()).raft.bootstraps_alone is bootstraps_alone
