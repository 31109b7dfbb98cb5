"""`git add -A` stages no secret that dkv has written, and still stages the user's files."""

import os
import subprocess
from pathlib import Path

import pytest

from dkv._git.exclusion import ignore_directory
from dkv._host.files import FileError
from dkv._host.output_files import open_output
from dkv.client._config.contexts import Context
from dkv_services.admin.contexts import save_context
from tests.support.certificates.certs_cli import CertsCli
from tests.support.external.git import needs_git
from tests.support.host.platforms import linux_only

pytestmark = [pytest.mark.ci, needs_git]


def git(directory, *arguments):
    command = ["git", "-C", directory, "-c", "user.name=a", "-c", "user.email=a@b", *arguments]
    return subprocess.run(command, check=True, capture_output=True).stdout


def stageable(checkout):
    output = git(checkout, "ls-files", "-z", "--others", "--modified", "--exclude-standard")
    return set(os.fsdecode(output).split("\0")) - {""}


def write_secret(path, **options):
    with open_output(path, **options) as file:
        file.write(b"secret")


@pytest.fixture
def checkout(tmp_path):
    git(tmp_path, "init", "my project")
    return tmp_path / "my project"


@pytest.mark.posix("Windows forbids most of these names")
@pytest.mark.parametrize(
    ("name", "neighbour"),
    [
        ("web.dkvkey", "sub/web.dkvkey"),
        ("sub/a*", "sub/ab"),
        ("[a]", "a"),
        ("!a", "a"),
        ("#a", "a"),
        (":a", "a"),
        ("a ", "a"),
        ("a\\b", "ab"),
        ("a\nb", "b"),
    ],
)
def test_only_the_secret_is_hidden(checkout, caplog, name, neighbour):
    (checkout / "sub").mkdir()
    (checkout / neighbour).touch()
    write_secret(checkout / name)
    assert stageable(checkout) == {neighbour}
    [message] = caplog.messages
    assert message.endswith(f"is now listed in {checkout / '.git/info/exclude'}")


def test_file_is_listed_once_after_the_users_patterns(checkout, caplog):
    exclude = checkout / ".git/info/exclude"
    exclude.write_bytes(b"*.log")
    for _ in range(2):
        write_secret(checkout / "a.key", replace=True)
    assert exclude.read_bytes() == b"*.log\n*.????????.partial\n/a.key\n"
    assert len(caplog.messages) == 1


def test_unfinished_file_is_hidden_and_a_failure_hides_nothing(checkout):
    (checkout / "app.py").touch()
    with pytest.raises(FileError):
        write_secret(checkout / "app.py")
    with pytest.raises(ZeroDivisionError), open_output(checkout / "app.py", replace=True):  # noqa: PT012
        assert len(list(checkout.glob("*.partial"))) == 1
        assert stageable(checkout) == {"app.py"}
        raise ZeroDivisionError
    assert stageable(checkout) == {"app.py"}


def test_linked_worktree_inside_a_hook_of_another_repository(checkout, tmp_path, monkeypatch):
    git(checkout, "commit", "--allow-empty", "-m", "first")
    git(checkout, "worktree", "add", tmp_path / "second")
    git(tmp_path, "init", "other")
    with monkeypatch.context() as hook:
        hook.setenv("GIT_DIR", str(tmp_path / "other/.git"))
        write_secret(tmp_path / "second/a.key")
    assert stageable(tmp_path / "second") == set()


@pytest.mark.parametrize("variable", ["GIT_LITERAL_PATHSPECS", "GIT_ICASE_PATHSPECS"])
def test_variables_for_paths_change_nothing(checkout, monkeypatch, variable):
    with monkeypatch.context() as patch:
        patch.setenv(variable, "1")
        write_secret(checkout / "a.key")
    assert stageable(checkout) == set()


@pytest.mark.parametrize("has_work_tree", [False, True])
def test_checkout_that_only_variables_describe(checkout, tmp_path, monkeypatch, has_work_tree):
    (checkout / ".git").rename(tmp_path / "repository")
    (checkout / "sub").mkdir()
    monkeypatch.setenv("GIT_DIR", str(tmp_path / "repository"))
    if has_work_tree:
        monkeypatch.setenv("GIT_WORK_TREE", str(checkout))
    monkeypatch.chdir(tmp_path if has_work_tree else checkout)
    write_secret(checkout / "sub/a.key")
    write_secret(tmp_path / "outside.key")
    assert stageable(checkout) == set()
    assert "outside" not in (tmp_path / "repository/info/exclude").read_text()


@linux_only("/proc")
def test_redirected_output_is_hidden(checkout):
    with open(checkout / "export.jsonl", "wb") as file:
        write_secret(Path(f"/dev/fd/{file.fileno()}"))
    assert stageable(checkout) == set()


@pytest.mark.parametrize("cause", ["tracks it already", "includes it", "git: No such file"])
def test_secret_that_stays_visible_is_written_with_a_warning(checkout, caplog, monkeypatch, cause):
    if cause == "tracks it already":
        (checkout / "a.key").touch()
        git(checkout, "add", "a.key")
    elif cause == "includes it":
        (checkout / ".gitignore").write_text("!*.key\n")
    else:
        monkeypatch.setenv("PATH", str(checkout))
    write_secret(checkout / "a.key", replace=True)
    assert (checkout / "a.key").read_bytes() == b"secret"
    [message] = caplog.messages
    assert "cannot be kept out of git" in message
    assert cause in message


@pytest.mark.posix("only privileged users can create links")
def test_tracked_file_behind_a_link_is_not_edited(checkout):
    (checkout / "patterns").touch()
    (checkout / ".git/info/exclude").unlink()
    (checkout / ".git/info/exclude").symlink_to(checkout / "patterns")
    write_secret(checkout / "a.key")
    assert (checkout / "patterns").read_bytes() == b""


@pytest.mark.parametrize("has_placeholder", [False, True])
def test_directory_is_hidden(checkout, has_placeholder):
    (checkout / "data").mkdir()
    if has_placeholder:
        (checkout / "data/.gitignore").touch()
        git(checkout, "add", "-A")
    ignore_directory(checkout / "data")
    (checkout / "data/log.db").touch()
    assert stageable(checkout) == set()


def test_ca_among_the_users_files_shows_only_public_files(checkout):
    (checkout / "site.key").touch()
    certs = CertsCli(checkout)
    certs.run_ok("cluster", "n1")
    certs.run_ok("client", "web", "--bundle", certs.file("web.dkvkey"))
    certs.run_ok("etcd", "web")
    certs.run_ok("renew", "web", "--new-key")
    for step in ("start", "clients", "nodes", "finish"):
        certs.run_ok("rotate", step, "--force")
        visible = stageable(checkout)
        assert {name for name in visible if "key" in name} == {"site.key"}
        assert {"trust", "n1.cert"} <= visible


def test_context_is_not_a_secret(checkout, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(checkout))
    save_context(Context("prod", ("a:1",), insecure=True))
    assert stageable(checkout) == {"dkv/contexts/prod.json"}
