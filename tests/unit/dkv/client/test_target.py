"""How `dkvctl` and `Client()` choose their endpoints and credentials.

The sources are arguments, `DKVCTL_*` environment variables, saved contexts and bundles. `a` and `b`
are two clusters.
"""

import json
import os
import textwrap
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from dkv._text.redaction import contains_secret_key
from dkv.client import AsyncClient, Client, Misconfigured
from dkv.client._config.contexts import Context
from dkv.client._config.target import TargetOptions, find_target
from dkv_cli.ctl.main import cli
from dkv_cli.ctl.options import GlobalOptions
from dkv_services.admin.bundles import write_bundle
from dkv_services.admin.contexts import save_context, use_context
from tests.support.processes.cluster import make_certificates


@pytest.fixture(autouse=True)
def config_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each cluster a context, a `full` bundle with endpoints, and a `bare` bundle without."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        directory = tmp_path / name
        make_certificates(directory, ())
        write_bundle(directory / "full", directory, "writer", TargetOptions((f"{name}-bundle:1",)))
        write_bundle(directory / "bare", directory, "reader", TargetOptions())
        files = (str(directory / file) for file in ("admin.cert", "admin.key", "trust"))
        save_context(Context(name, (f"{name}-context:1",), *files))


def set_variables(monkeypatch: pytest.MonkeyPatch, pairs: str) -> None:
    for pair in pairs.split():
        monkeypatch.setenv(*f"DKVCTL_{pair}".split("="))


def describe_target(target: Context) -> str:
    files = (target.bundle, target.cert, target.key, target.cacert)
    return " ".join(
        [*target.endpoints, *(os.path.relpath(file) for file in files if file)]
    ).replace(os.sep, "/")


def describe_client(client_type: type[Client | AsyncClient] = Client, **arguments: Any) -> str:
    """Create a client, and return its endpoints followed by the name in its certificate."""
    engine = client_type(**arguments)._engine
    name = engine._files.loaded.certificate.partition(b"# name ")[2].partition(b",")[0]
    return " ".join([*engine._addresses, name.decode() or "nobody"])


@pytest.mark.ci
@pytest.mark.parametrize("client_type", [Client, AsyncClient])
@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("", "a-context:1 admin"),
        ("CONTEXT=b", "b-context:1 admin"),
        ("BUNDLE=b/full", "b-bundle:1 writer"),
        ("BUNDLE=b/full ENDPOINT=x:1,y:2", "x:1 y:2 writer"),
        ("BUNDLE=a/bare INSECURE=0", "a-context:1 reader"),
        ("CERT=a/reader.cert KEY=a/reader.key", "a-context:1 reader"),
        ("CERTS=b ENDPOINT=x:1", "x:1 admin"),
        ("INSECURE=true ENDPOINT=x:1", "x:1 nobody"),
    ],
)
def test_client_without_arguments_prefers_environment_over_context(
    monkeypatch: pytest.MonkeyPatch,
    client_type: type[Client | AsyncClient],
    variables: str,
    expected: str,
) -> None:
    use_context("a")
    set_variables(monkeypatch, variables)
    assert describe_client(client_type) == expected


@pytest.mark.ci
@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ("", "no cluster configured; .*DKVCTL_BUNDLE.*dkvctl context save"),
        ("BUNDLE=a/bare", "a.bare contains no endpoints; set DKVCTL_ENDPOINT"),
        ("ENDPOINT=x:1 CERT=a/admin.cert", "missing credentials for x:1"),
        ("CONTEXT=c", r"context 'c' not found \(saved contexts: a, b"),
        ("CONTEXT=a BUNDLE=b/bare", "different CA than the cluster configured in the context a"),
        ("CONTEXT=a CERTS=b", "b.trust is from a different CA"),
        ("BUNDLE=a/full CERTS=a", "DKVCTL_BUNDLE cannot be combined with DKVCTL_CERTS"),
        ("BUNDLE=a/full INSECURE=1", "DKVCTL_INSECURE cannot be combined with DKVCTL_BUNDLE"),
        ("INSECURE=perhaps", "must be 1 or 0"),
    ],
)
def test_client_without_arguments_reports_misconfiguration(
    monkeypatch: pytest.MonkeyPatch, variables: str, message: str
) -> None:
    set_variables(monkeypatch, variables)
    with pytest.raises(Misconfigured, match=message):
        Client()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("reformat", "has_credentials"),
    [
        pytest.param(lambda text: " ".join(text.split()), True, id="spaces"),
        pytest.param(lambda text: text.replace("\n", ""), True, id="joined"),
        pytest.param(lambda text: text.replace("\n", "\\n"), False, id="escaped"),
        pytest.param(lambda text: "\n".join(text.split()), False, id="split"),
        pytest.param(lambda text: text.splitlines()[0], False, id="first line"),
    ],
)
def test_reformatted_bundle_is_named_as_the_cause(
    monkeypatch: pytest.MonkeyPatch, reformat: Callable[[str], str], has_credentials: bool
) -> None:
    original = Path("a/full").read_text()
    text = reformat(original)
    monkeypatch.setenv("DKVCTL_BUNDLE", text)
    for arguments in ({}, {"bundle": text}):
        with pytest.raises(Misconfigured, match="lost its line breaks") as caught:
            Client(**arguments)
        assert not contains_secret_key("".join(traceback.format_exception(caught.value)))
    if has_credentials:
        assert describe_client(endpoints="x:1", bundle=text) == "x:1 writer"
        use_context("a")
        assert describe_client() == "a-context:1 writer"
    assert describe_client(bundle=original.replace("\n", "\r\n")) == "a-bundle:1 writer"


def test_indented_bundle_keeps_its_endpoints() -> None:
    text = textwrap.indent(Path("a/full").read_text(), "  ")
    assert describe_client(bundle=text) == "a-bundle:1 writer"


def test_bundle_in_utf_16_is_named_as_the_cause() -> None:
    """Windows PowerShell's `>` writes this encoding."""
    with pytest.raises(Misconfigured, match="is not UTF-8 text"):
        Client(bundle=Path("a/full").read_text().encode("utf-16"))


def test_explicit_arguments_ignore_environment_and_context(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    use_context("a")
    set_variables(monkeypatch, "ENDPOINT=variable:1")
    assert (
        describe_client(bundle="b/full")
        == describe_client(AsyncClient, bundle="b/full")
        == "b-bundle:1 writer"
    )
    assert describe_client(endpoints="x:1", bundle="b/full") == "x:1 writer"
    for arguments, message in (
        ({"endpoints": "x:1"}, "missing credentials"),
        ({"endpoints": ""}, "no endpoint"),
        ({"insecure": True}, "no endpoint"),
        ({"cert": "a/reader.cert", "key": "a/reader.key"}, "no endpoint"),
        ({"bundle": "a/bare"}, "a.bare contains no endpoints"),
        ({"bundle": ""}, "a `bundle` that is not empty"),
        ({"endpoints": "x:1", "cert": "", "key": "", "cacert": ""}, "missing credentials"),
        ({"endpoints": "x:1", "insecure": "0"}, "`insecure` must be True or False"),
        ({"endpoints": "x:1", "insecure": True, "cacert": "a/trust"}, "cannot be combined"),
        ({"bundle": "a/full", "insecure": True}, "`bundle` cannot be combined"),
    ):
        with pytest.raises(Misconfigured, match=message):
            Client(**arguments)


@pytest.mark.parametrize(
    ("variables", "is_insecure"),
    [
        ("", True),
        ("ENDPOINT=test:2", True),
        ("CONTEXT=test ENDPOINT=x:1", True),
        ("ENDPOINT=x:1", False),
        ("ENDPOINT=test:2,x:1", False),
    ],
)
def test_current_context_turns_encryption_off_only_if_nothing_else_was_meant(
    monkeypatch: pytest.MonkeyPatch, variables: str, is_insecure: bool
) -> None:
    save_context(Context("test", ("test:1", "test:2"), insecure=True))
    use_context("test")
    set_variables(monkeypatch, variables)
    if is_insecure:
        assert describe_client().endswith(" nobody")
    else:
        with pytest.raises(Misconfigured, match="missing credentials"):
            Client()
        assert "missing client credentials" in CliRunner().invoke(cli, "get k").stderr
    assert find_target(TargetOptions(("x:1",))).insecure == ("CONTEXT" in variables)


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        *(
            (f"DKVCTL_{name}", "", f"DKVCTL_{name} is empty")
            for name in ("BUNDLE", "ENDPOINT", "CONTEXT", "CERTS", "CERT", "KEY", "CACERT")
        ),
        ("DKVCTL_ENDPOINT", " ", "DKVCTL_ENDPOINT is empty"),
        ("DKV_BUNDLE", "b/full", "DKV_BUNDLE is not a setting; rename it to DKVCTL_BUNDLE"),
        ("DKV_ENDPOINTS", "x:1", "DKV_ENDPOINTS is not a setting; rename it to DKVCTL_ENDPOINT"),
        ("DKV_CONTEXT", "b", "DKV_CONTEXT is not a setting; rename it to DKVCTL_CONTEXT"),
    ],
)
def test_variable_that_selects_nothing_is_refused_instead_of_using_the_current_context(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str, message: str
) -> None:
    use_context("a")
    monkeypatch.setenv(name, value)
    for client_type in (Client, AsyncClient):
        with pytest.raises(Misconfigured, match=message):
            client_type()
    assert message in CliRunner().invoke(cli, "put k v").stderr
    # It is harmless once something else selects the cluster.
    assert find_target(TargetOptions(context="b")).endpoints == ("b-context:1",)
    monkeypatch.setenv("DKVCTL_BUNDLE", "b/full")
    assert describe_client() == "b-bundle:1 writer"


def test_misspelt_variable_stops_only_a_client_that_reads_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    use_context("a")
    monkeypatch.setenv("DKVCTL_ENDPOINTS", "x:1")
    for client_type in (Client, AsyncClient):
        with pytest.raises(Misconfigured, match=r"DKVCTL_ENDPOINTS .* to DKVCTL_ENDPOINT,"):
            client_type()
    assert describe_client(bundle="b/full") == "b-bundle:1 writer"


@pytest.mark.parametrize("text", ["x:1, y:2", "x:1 ,y:2,", " x:1  y:2 "])
def test_endpoints_may_be_separated_by_commas_and_spaces(
    monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setenv("DKVCTL_ENDPOINT", text)
    assert find_target().endpoints == ("x:1", "y:2")


@pytest.mark.parametrize("text", ["", " ", ","])
def test_endpoint_option_without_an_address_is_refused(text: str) -> None:
    use_context("a")
    with pytest.raises(Misconfigured, match="expected host:port"):
        find_target(TargetOptions((text,)))


def test_passphrase_is_read_from_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    # `--lock` encrypts the key with a passphrase.
    command = "certs client web --dir=a --lock --bundle=locked --endpoint=x:1"
    CliRunner().invoke(cli, command, input="sesame\nsesame\n")
    set_variables(monkeypatch, "BUNDLE=locked PASSPHRASE=sesame")
    assert describe_client() == describe_client(**GlobalOptions().client_options()) == "x:1 web"


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [
        (TargetOptions(bundle="b/full"), "ENDPOINT=x:1 CERTS=a", "b-bundle:1 b/full"),
        (TargetOptions(bundle="b/bare"), "ENDPOINT=x:1 INSECURE=1", "x:1 b/bare"),
        (TargetOptions(("x:1",)), "BUNDLE=b/full", "x:1 b/full"),
        (TargetOptions(cert="c", key="k"), "BUNDLE=b/full", "b-bundle:1 c k b/full"),
        (
            TargetOptions(context="b"),
            "BUNDLE=a/full",
            "b-context:1 b/admin.cert b/admin.key b/trust",
        ),
    ],
)
def test_options_override_environment(
    monkeypatch: pytest.MonkeyPatch, options: TargetOptions, variables: str, expected: str
) -> None:
    use_context("a")
    set_variables(monkeypatch, variables)
    assert describe_target(find_target(options)) == expected


def test_context_follows_updated_bundle_unless_it_has_own_endpoints() -> None:
    CliRunner().invoke(cli, "context save app --bundle=a/full")
    write_bundle(Path("a/full"), Path("a"), "writer", TargetOptions(("moved:1",)))
    assert describe_client() == "moved:1 writer"
    CliRunner().invoke(cli, "context save app --bundle=a/full --endpoint=tunnel:1")
    assert describe_client() == "tunnel:1 writer"
    context = json.loads(CliRunner().invoke(cli, "context show -o json").stdout)
    assert context["bundle"] == os.path.abspath("a/full")


@pytest.mark.posix("needs /dev/fd")
def test_bundle_can_be_read_from_pipe() -> None:
    read_fd, write_fd = os.pipe()
    os.write(write_fd, Path("a/full").read_bytes())
    os.close(write_fd)
    options = GlobalOptions()
    options.bundle = Path(f"/dev/fd/{read_fd}")
    descriptions = [describe_client(**options.client_options()) for _ in range(2)]
    os.close(read_fd)
    assert descriptions == ["a-bundle:1 writer"] * 2
