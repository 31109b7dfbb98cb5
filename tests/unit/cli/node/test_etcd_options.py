"""Tests for `--listen-etcd` and the related options of `dkv`.

An open port (`--etcd-open`) does not authenticate its clients.
"""

import sys
from pathlib import Path

import pytest

from dkv._errors import DkvError
from dkv._ids import Address
from dkv_actors.runtime.etcd_port.supervisor import ChildSpec
from dkv_actors.runtime.net.credentials import NodeCredentials
from dkv_actors.runtime.settings import Settings
from dkv_cli.node.main import dkv
from dkv_cli.node.settings import build_etcd_spec, build_settings, explicit_options
from dkv_services.etcd.settings import PortSettings
from tests.support.processes.cluster import make_certificates

DEFAULT_TLS_FILES = ("n1.etcd.crt", "n1.etcd.key", "etcd-ca.crt")
MUTUAL_TLS = "--etcd-cert=a.crt --etcd-key=a.key --etcd-client-ca=ca.crt"


@pytest.fixture(autouse=True)
def certificate_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create `certs` with X.509 files for the etcd port, and `bare` without them."""
    monkeypatch.chdir(tmp_path)
    for name in ("certs", "bare"):
        make_certificates(tmp_path / name, ["n1"])
    for name in (*(f"certs/{name}" for name in DEFAULT_TLS_FILES), "a.crt", "a.key", "ca.crt"):
        (tmp_path / name).touch()


def parse_options(args: str) -> tuple[ChildSpec | None, Settings]:
    context = dkv.make_context("dkv", args.split(), auto_envvar_prefix="DKV")
    settings = build_settings(context.params)
    return build_etcd_spec(context.params, explicit_options(context), settings), settings


def parse_port_settings(args: str) -> PortSettings:
    child_spec, settings = parse_options(args)
    assert child_spec is not None
    # The node passes these settings to the child process as one line of text.
    port_settings = PortSettings.from_line(child_spec.encode_config(NodeCredentials(settings)))
    assert ("authentication is disabled" in child_spec.warning) is port_settings.is_open
    assert ("anyone" in child_spec.warning) is port_settings.is_open
    assert ("snapshots" in child_spec.warning) is port_settings.is_open
    # The child gets keys for connecting to its node only if the node has certificate files.
    assert (port_settings.keys is None) is (settings.files is None)
    return port_settings


@pytest.mark.parametrize(
    ("args", "files", "is_open"),
    [
        ("--certs=certs", DEFAULT_TLS_FILES, False),
        (
            "--certs=certs --etcd-cert=a.crt --etcd-key=a.key",
            ("a.crt", "a.key", DEFAULT_TLS_FILES[2]),
            False,
        ),
        ("--certs=certs --etcd-client-ca=ca.crt", (*DEFAULT_TLS_FILES[:2], "ca.crt"), False),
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
def test_authentication_and_tls_are_on_unless_disabled(
    args: str, files: tuple[str, ...], is_open: bool
) -> None:
    port_settings = parse_port_settings(f"--listen-etcd=:1 {args}")
    assert (
        tuple(
            Path(path).name
            for path in (port_settings.cert, port_settings.key, port_settings.client_ca)
        )
        == files
    )
    assert port_settings.is_open is is_open


@pytest.mark.parametrize(
    ("listen", "endpoint"), [(":7", "127.0.0.1:7"), ("[::1]:7", "[::1]:7"), ("a:7", "a:7")]
)
def test_environment_variables_configure_port(
    monkeypatch: pytest.MonkeyPatch, listen: str, endpoint: str
) -> None:
    monkeypatch.setenv("DKV_LISTEN_ETCD", "b:1")
    monkeypatch.setenv("DKV_ADVERTISE_ETCD", "n1=https://[::1]:1/, n2=")
    port_settings = parse_port_settings(f"--insecure --listen-client-address={listen}")
    assert (port_settings.node, port_settings.endpoint, port_settings.listen) == (
        "n1",
        endpoint,
        Address("b", 1),
    )
    assert port_settings.advertised == {"n1": "https://[::1]:1", "n2": ""}
    assert parse_options("--insecure --listen-etcd=")[0] is None


@pytest.mark.ci
@pytest.mark.parametrize(
    ("args", "message"),
    [
        (
            "--certs=bare",
            "bare/n1.etcd.crt does not exist. Create .*certs etcd --node n1.*etcd-open",
        ),
        ("--certs=certs --etcd-cert=a.crt", "must be used together"),
        ("--certs=certs --etcd-cert=a.crt --etcd-key=b.key", "b.key does not exist"),
        ("--certs=certs --etcd-client-ca=/dev/null", "must be a regular file"),
        ("--insecure --etcd-client-ca=ca.crt", "cannot be combined with --insecure"),
        (f"--insecure {MUTUAL_TLS}", "cannot be combined with --insecure"),
        (f"--certs=certs --etcd-open {MUTUAL_TLS}", "cannot be combined with --etcd-open"),
        ("--certs=certs --etcd-open --etcd-client-cert-auth", "cannot be combined"),
        ("--insecure --etcd-shared-user=a", "cannot be combined"),
        ("--certs=certs --etcd-shared-user=a", "requires --etcd-client-cert-auth"),
        ("--certs=bare --etcd-cert=a.crt --etcd-key=a.key --etcd-client-cert-auth", "needs a CA"),
        ("--insecure --listen-etcd=a:1,a:2380", "--listen-peer-address both use port"),
        ("--insecure --listen-etcd=2379", "--listen-etcd '2379': expected host:port"),
        ("--insecure --listen-etcd=a:2380", "--listen-peer-address both use port"),
        ("--insecure --metrics-address=a:1", "--metrics-address both use port"),
        ("--insecure --advertise-etcd=n1=a:1", "for example n1=https://"),
        ("--insecure --advertise-etcd=https://a:1", "for example n1=https://"),
        ("--insecure --advertise-etcd=n1=,n1=", "each member once"),
        ("--insecure --advertise-etcd=n1=http://a", "host:port"),
        ("--insecure --etcd-memory-max=512", "at least 128MiB"),
        ("--insecure --etcd-version=v3.5", "use 3.MINOR.PATCH"),
    ],
)
def test_invalid_options_are_rejected(args: str, message: str) -> None:
    with pytest.raises(DkvError, match=message):
        parse_options(f"--listen-etcd=:1 {args}")


def test_shared_user_may_have_any_user_name() -> None:
    args = "--certs=certs --listen-etcd=:1 --etcd-client-cert-auth --etcd-shared-user=system:a@b"
    assert parse_port_settings(args).shared_user == "system:a@b"


def test_loopback_is_not_advertised_if_there_is_another_address() -> None:
    port_settings = parse_port_settings("--insecure --listen-etcd=127.0.0.1:1,a:1,a:1")
    assert port_settings.listen == Address("a", 1)
    assert port_settings.extra_listen == (Address("127.0.0.1", 1),)


def test_etcd_option_requires_listen_etcd() -> None:
    with pytest.raises(DkvError, match="--etcd-open requires --listen-etcd"):
        parse_options("--insecure --etcd-open")


@pytest.mark.parametrize("module", ["ngh2", "bcrypt"])
def test_missing_library_error_names_the_extra(
    module: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, module, None)  # Makes the module appear missing.
    with pytest.raises(DkvError, match=r"pip install '\.\[etcd\]'"):
        parse_options("--insecure --listen-etcd=:1")
