"""What another user has planted in a directory such as /tmp is refused, and nothing else is."""

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dkv._host.files import FileError
from dkv._host.output_files import delete_regular_file, open_output, prepare_directory
from dkv._host.shared_directories import PlantedError
from tests.support.host.platforms import linux_only
from tests.support.host.strangers import REFUSAL, STRANGER, give_away, shared_directory

pytestmark = pytest.mark.posix("needs owners and symbolic links")


@pytest.fixture(autouse=True, params=[0o1777, 0o777], ids=["sticky", "not-sticky"])
def _host(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[None]:
    """Enter a directory that has the private directory `home` and the shared one `tmp`."""
    monkeypatch.chdir(tmp_path)
    Path("home").mkdir(mode=0o700)
    with shared_directory(Path("tmp"), request.param):
        yield


def write(path: str, *, replace: bool = True) -> None:
    with open_output(Path(path), replace=replace) as file:
        file.write(b"secret")


def create_file(path: str) -> str:
    Path(path).touch()
    Path(path).chmod(0o666)
    return path


def create_link(path: str, target: str) -> str:
    os.symlink(target, path)
    return path


def create_directory(path: str) -> str:
    os.mkdir(path)
    return path


@contextmanager
def create_pipe(path: str) -> Iterator[Callable[[], bytes]]:
    os.mkfifo(path)
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        yield reader.read


# -- Refused ---------------------------------------------------------------------------------------
@pytest.mark.parametrize("replace", [False, True])
def test_pipe_receives_nothing(replace: bool) -> None:
    with create_pipe("tmp/a") as read:
        give_away("tmp/a")
        with pytest.raises(FileError, match=f"tmp/a {REFUSAL}.*; remove it, or choose a dir"):
            write("tmp/a", replace=replace)
        assert not read()


def test_file_is_refused_before_anything_is_written() -> None:
    give_away(create_file("tmp/a"))
    with pytest.raises(FileError, match=REFUSAL) as error, open_output(Path("tmp/a"), replace=True):
        pytest.fail("opening must fail")
    assert "redirect standard output" not in str(error.value)
    with pytest.raises(PlantedError):
        delete_regular_file(Path("tmp/a"))
    assert os.listdir("tmp") == ["a"]


@pytest.mark.parametrize(
    ("target", "path"),
    [
        ("../home/new", "tmp/link"),
        ("../home/old", "tmp/link"),
        ("/dev/null", "tmp/link"),
        ("../home/new", "tmp/mine"),
        ("../home/new", "home/mine"),
        ("../home", "tmp/link/new"),
        ("../home", "home/mine/old"),
        ("../home", "tmp/link/../home/new"),
    ],
)
def test_link_is_not_followed(target: str, path: str) -> None:
    create_file("home/old")
    give_away(create_link("tmp/link", target))
    create_link("tmp/mine", "link")
    create_link("home/mine", "../tmp/mine")
    with pytest.raises(FileError, match=f"link {REFUSAL}"):
        write(path)
    assert sorted(os.listdir("home")) == ["mine", "old"]
    assert not Path("home/old").read_bytes()


def test_hard_link_does_not_pass_on_its_mode() -> None:
    os.link(create_file("home/public"), "tmp/a")
    with pytest.raises(FileError, match="several hard links"):
        write("tmp/a")


def test_strangers_directory_gets_new_files_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS may give a directory to `nobody` even though this user has created it."""
    give_away(create_directory("tmp/out"), create_directory("tmp/out/deep"))
    give_away(create_file("tmp/out/deep/a"))
    monkeypatch.chdir("tmp/out/deep")
    with pytest.raises(FileError, match=REFUSAL):
        write("a")
    write("b")
    assert (os.stat("b").st_uid, stat.S_IMODE(os.stat("b").st_mode)) == (0, 0o600)


# -- Races -----------------------------------------------------------------------------------------
def test_file_that_is_planted_meanwhile_does_not_become_the_owner() -> None:
    with pytest.raises(FileError, match=REFUSAL), open_output(Path("tmp/a"), replace=True) as file:  # noqa: PT012
        file.write(b"secret")
        give_away(create_file("tmp/a"))
    assert os.listdir("tmp") == ["a"]
    assert not Path("tmp/a").read_bytes()


def test_directory_that_is_swapped_for_a_link_redirects_nothing() -> None:
    give_away(create_directory("tmp/out"))
    with open_output(Path("tmp/out/a"), replace=True):
        os.rename("tmp/out", "tmp/moved")
        give_away(create_link("tmp/out", "../home"))
    assert (os.listdir("home"), os.listdir("tmp/moved")) == ([], ["a"])


@linux_only("O_PATH")
def test_link_that_is_swapped_after_its_check_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    create_link("tmp/a", "../home/intended")
    give_away(create_link("tmp/planted", "../home/victim"))
    read_link = os.readlink

    def swap_and_read(name: str, *, dir_fd: int | None) -> str:
        os.replace("tmp/planted", "tmp/a")
        return read_link(name, dir_fd=dir_fd)

    with monkeypatch.context() as patch:
        patch.setattr(os, "readlink", swap_and_read)
        write("tmp/a")
    assert os.listdir("home") == ["intended"]


# -- Accepted --------------------------------------------------------------------------------------
@pytest.mark.parametrize("sudo", [False, True])
def test_own_files_links_and_pipes_are_written(sudo: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with create_pipe("tmp/pipe") as read:
        paths = [create_file("tmp/a"), create_link("tmp/link", "a"), "tmp/pipe"]
        if sudo:
            monkeypatch.setenv("SUDO_UID", str(STRANGER))
            give_away(*paths)
        write("tmp/link")
        write("tmp/pipe", replace=False)
        assert read() == Path("tmp/a").read_bytes() == b"secret"
    assert stat.S_IMODE(os.stat("tmp/a").st_mode) == 0o666


def test_file_of_a_service_is_replaced_elsewhere() -> None:
    give_away(create_directory("etc"), create_file("etc/a"), create_link("etc/link", "a"))
    write("etc/link")
    assert (Path("etc/a").read_bytes(), os.stat("etc/a").st_uid) == (b"secret", STRANGER)


@linux_only("/proc")
def test_own_link_leads_to_an_anonymous_pipe() -> None:
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as reader:
        with open(write_end, "wb"):
            write(create_link("tmp/a", f"/dev/fd/{write_end}"))
        assert reader.read() == b"secret"


def test_loop_of_links_is_an_error() -> None:
    with pytest.raises(FileError, match="Too many levels of symbolic links"):
        write(create_link("tmp/a", "a"))


# -- Directories whose files are opened by path ----------------------------------------------------
@pytest.mark.parametrize("path", ["tmp/out", "tmp/out/new", "tmp/link", "tmp/link/new", "tmp"])
def test_planted_directory_is_refused(path: str) -> None:
    give_away(create_directory("tmp/out"), create_link("tmp/link", "../home"))
    with pytest.raises(PlantedError, match=REFUSAL):
        prepare_directory(Path(path))
    assert os.listdir("tmp/out") == os.listdir("home") == []


def test_directory_that_is_planted_just_before_its_creation_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mkdir = os.mkdir

    def lose_race(name: str, mode: int, *, dir_fd: int | None) -> None:
        mkdir("tmp/out")
        give_away("tmp/out")
        mkdir(name, mode, dir_fd=dir_fd)

    monkeypatch.setattr(os, "mkdir", lose_race)
    with pytest.raises(PlantedError):
        prepare_directory(Path("tmp/out"))


def test_volume_that_its_owner_has_opened_to_a_container_is_accepted() -> None:
    give_away("tmp", create_file("tmp/.gitkeep"), create_directory("tmp/n1"))
    for path in ("tmp", "tmp/n1", "tmp/n2"):
        prepare_directory(Path(path), 0o700)
    assert stat.S_IMODE(os.stat("tmp/n2").st_mode) == 0o700
