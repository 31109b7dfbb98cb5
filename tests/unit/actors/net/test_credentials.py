"""A node's certificates while it runs: which changes it adopts by itself, and its warnings."""

import time
from pathlib import Path

import pytest

from dkv.security.errors import CertificateError
from dkv.security.issuing.authority import DAY_S
from dkv.security.issuing.directory import CertificateDirectory, ensure_cluster_certificates
from dkv_actors.net.credentials import AllowedKeys, NodeCredentials
from dkv_actors.settings import CertificateFiles, Settings

NOW_S = int(time.time())


class Place:
    """The folder with the certificates of a running n1."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with self.open() as directory:
            list(ensure_cluster_certificates(directory, ("n1", "n2")))
        trust = path / "trust"
        files = (path / "n1.cert", path / "n1.key")
        files = CertificateFiles(*files, trust, path / "server.cert", path / "server.key", trust)
        settings = Settings("n1", path, files=files)
        self.credentials = NodeCredentials(settings)

    def open(self, now_s: int = NOW_S) -> CertificateDirectory:
        return CertificateDirectory(self.path, now_s * 1_000, lambda _path: None, create=True)

    @property
    def ends(self) -> dict[str, int]:
        return {Path(what).name: end for what, end in self.credentials.keys.expiries.items()}


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(tmp_path / "certs")


def keys_of(keys: AllowedKeys) -> object:
    return keys.peer, keys.server, keys.by_name


def test_renewed_certificates_count_without_a_signal(place: Place) -> None:
    before = place.credentials.keys
    with place.open(NOW_S + 9 * DAY_S) as directory:
        directory.certify("n1", "node", renew=True)
        directory.certify("n2", "node", renew=True)
    place.credentials.use_renewed()
    assert place.ends["n1.cert"] == place.ends["of n2"] == NOW_S + 374 * DAY_S
    assert keys_of(place.credentials.keys) == keys_of(before)


def looks(place: Place) -> list[bool]:
    return [place.credentials.have_files_changed() for _ in range(2)]


def test_a_change_counts_once_it_has_ended_and_is_reported_once(place: Place) -> None:
    assert looks(place) == [False, False]
    (place.path / "n1.key").write_bytes(b"")
    assert looks(place) == [False, True]
    with pytest.raises(CertificateError):
        place.credentials.use_renewed()
    assert looks(place) == [False, False]


def test_files_that_a_signal_had_read_are_no_change(place: Place) -> None:
    with place.open() as directory:
        directory.rekey("n1")
    place.credentials.reload()
    assert looks(place) == [False, False]


def test_the_certificate_of_a_further_node_is_no_obstacle(place: Place) -> None:
    with place.open() as directory:
        directory.certify("n3", "node")
    assert looks(place) == [False, True]
    place.credentials.use_renewed()
    assert "of n3" in place.ends


def test_another_key_waits_for_a_signal_also_after_a_copy_that_stalled(place: Place) -> None:
    with place.open() as directory:
        directory.rekey("n2")
    text = (place.path / "n2.cert").read_bytes()
    for file in place.path.glob("n2*.cert"):
        file.write_bytes(text[: len(text) // 2])
    place.credentials.use_renewed()
    (place.path / "n2.cert").write_bytes(text)
    with pytest.raises(CertificateError, match="SIGHUP"):
        place.credentials.use_renewed()


@pytest.mark.parametrize("name", ["n1", "n2", "server"])
def test_other_keys_wait_for_a_signal_because_they_end_connections(place: Place, name: str) -> None:
    before = place.credentials.keys
    with place.open() as directory:
        directory.rekey(name)
    with pytest.raises(CertificateError, match="send SIGHUP to use them"):
        place.credentials.use_renewed()
    assert place.credentials.keys is before
    place.credentials.reload()
    assert keys_of(place.credentials.keys) != keys_of(before)


def test_a_damaged_file_is_reported_before_the_next_start_fails_on_it(place: Place) -> None:
    (place.path / "n1.key").write_bytes(b"")
    with pytest.raises(CertificateError, match=r"n1\.key"):
        place.credentials.use_renewed()


def test_warnings_name_expiry_a_late_clock_and_ignored_files(place: Place) -> None:
    say = place.credentials.warnings
    assert say(NOW_S) == ""
    assert "n1.cert ends on" in say(NOW_S + 340 * DAY_S)
    assert "n1.cert expired on" in say(NOW_S + 366 * DAY_S)
    assert f"type `dkvctl certs renew --dir {place.path}`" in say(NOW_S + 366 * DAY_S)
    assert "set the clock" in say(NOW_S - DAY_S)
    (place.path / "junk.cert").write_bytes(b"junk")
    place.credentials.reload()
    assert "file ignored: " in say(NOW_S)
    assert "junk.cert" in say(NOW_S)


def test_an_expired_certificate_admits_no_new_member_but_its_key_stays_known(
    place: Place,
) -> None:
    with place.open(NOW_S - 400 * DAY_S) as directory:
        directory.certify("n3", "node", days=9)
    place.credentials.reload()
    keys = place.credentials.keys
    assert sorted(keys.peers.values()) == ["n1", "n2"]
    assert sorted(keys.by_name) == ["n1", "n2", "n3"]
