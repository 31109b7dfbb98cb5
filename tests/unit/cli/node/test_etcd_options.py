"""What `--listen-etcd` and its companions tell the child, and what they refuse."""

import sys
from pathlib import Path

import pytest

from dkv.errors import DkvError
from dkv.etcd.settings import PortSettings
from dkv.ids import Address
from dkv_actors.net.credentials import NodeCredentials
from dkv_actors.process.child import ChildSpec
from dkv_actors.settings import Settings
from dkv_cli.node.main import _etcd, _settings, _typed, dkv
from tests.support.processes.cluster import make_certificates

FILES = ("n1.etcd.crt", "n1.etcd.key", "etcd-ca.crt")
MUTUAL_TLS = "--etcd-cert=a.crt --etcd-key=a.key --etcd-client-ca=ca.crt"


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`certs` has the files of the etcd port, `bare` lacks them."""
    monkeypatch.chdir(tmp_path)
    for name in ("certs", "bare"):
        make_certificates(tmp_path / name, ["n1"])
    for name in (*(f"certs/{name}" for name in FILES), "a.crt", "a.key", "ca.crt"):
        (tmp_path / name).touch()


def planned(typed: str) -> tuple[ChildSpec | None, Settings]:
    context = dkv.make_context("dkv", typed.split(), auto_envvar_prefix="DKV")
    settings = _settings(context.params, _typed(context))
    return _etcd(context.params, _typed(context), settings), settings


def told(typed: str) -> PortSettings:
    plan, settings = planned(typed)
    assert plan is not None
    found = PortSettings.from_line(plan.encode_config(NodeCredentials(settings)))
    assert ("anybody" in plan.warning) is found.is_open
    assert (found.keys is None) is (settings.files is None)
    return found


@pytest.mark.parametrize(
    ("typed", "files", "is_open"),
    [
        ("--certs=certs", FILES, False),
        ("--certs=certs --etcd-cert=a.crt --etcd-key=a.key", ("a.crt", "a.key", FILES[2]), False),
        ("--certs=certs --etcd-client-ca=ca.crt", (*FILES[:2], "ca.crt"), False),
        ("--certs=bare --etcd-cert=a.crt --etcd-key=a.key", ("a.crt", "a.key", ""), False),
        ("--certs=certs --etcd-open", ("", "", ""), True),
        (
            "--certs=bare --etcd-open --etcd-cert=a.crt --etcd-key=a.key",
            ("a.crt", "a.key", ""),
            True,
        ),
        ("--insecure", ("", "", ""), True),
    ],
)
def test_only_an_option_opens_the_port_or_takes_its_tls_away(
    typed: str, files: tuple[str, ...], is_open: bool
) -> None:
    found = told(f"--listen-etcd=:1 {typed}")
    assert tuple(Path(path).name for path in (found.cert, found.key, found.client_ca)) == files
    assert found.is_open is is_open


@pytest.mark.parametrize(
    ("listen", "endpoint"), [(":7", "127.0.0.1:7"), ("[::1]:7", "[::1]:7"), ("a:7", "a:7")]
)
def test_variables_say_the_same_as_options(
    monkeypatch: pytest.MonkeyPatch, listen: str, endpoint: str
) -> None:
    monkeypatch.setenv("DKV_LISTEN_ETCD", "b:1")
    monkeypatch.setenv("DKV_ADVERTISE_ETCD", "n1=https://[::1]:1/, n2=")
    found = told(f"--insecure --listen-client-address={listen}")
    assert (found.node, found.endpoint, found.listen) == ("n1", endpoint, Address("b", 1))
    assert found.advertised == {"n1": "https://[::1]:1", "n2": ""}
    assert planned("--insecure --listen-etcd=")[0] is None


@pytest.mark.parametrize(
    ("typed", "complaint"),
    [
        ("--certs=bare", "bare/n1.etcd.crt does not exist. Make .*certs etcd --node n1.*etcd-open"),
        ("--certs=certs --etcd-cert=a.crt", "need each other"),
        ("--certs=certs --etcd-cert=a.crt --etcd-key=b.key", "b.key does not exist"),
        ("--certs=certs --etcd-client-ca=/dev/null", "no plain file"),
        ("--insecure --etcd-client-ca=ca.crt", "cannot be combined with --insecure"),
        (f"--insecure {MUTUAL_TLS}", "cannot be combined with --insecure"),
        (f"--certs=certs --etcd-open {MUTUAL_TLS}", "cannot be combined with --etcd-open"),
        ("--insecure --listen-etcd=2379", "--listen-etcd '2379': it must be host:port"),
        ("--insecure --listen-etcd=a:2380", "the port of --listen-peer-address"),
        ("--insecure --metrics-address=a:1", "the port of --metrics-address"),
        ("--insecure --advertise-etcd=n1=a:1", "as in n1=https://"),
        ("--insecure --advertise-etcd=https://a:1", "as in n1=https://"),
        ("--insecure --advertise-etcd=n1=,n1=", "each member once"),
        ("--insecure --advertise-etcd=n1=http://a", "host:port"),
    ],
)
def test_a_port_that_could_not_work_is_refused_with_advice(typed: str, complaint: str) -> None:
    with pytest.raises(DkvError, match=complaint):
        planned(f"--listen-etcd=:1 {typed}")


def test_a_typed_companion_needs_the_port() -> None:
    with pytest.raises(DkvError, match="--etcd-open needs --listen-etcd"):
        planned("--insecure --etcd-open")


def test_a_missing_library_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "grpclib", None)  # Python's way to say that it is missing
    with pytest.raises(DkvError, match=r"pip install '\.\[etcd\]'"):
        planned("--insecure --listen-etcd=:1")
