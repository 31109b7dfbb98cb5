"""Finding the role that a user's certificate carries."""

from pathlib import Path

from msgspec.structs import replace

from dkv.client import AccessList, Revocation
from dkv_services.admin.access_rules import find_certificate_role
from tests.support.processes.cluster import issue, make_certificates

EMPTY = AccessList((), {}, (), auth_enabled=False, access_version=2, caller_roles=("admin",))


def test_only_unrevoked_certificates_of_this_cluster_count(tmp_path: Path) -> None:
    own = tmp_path / "own"
    foreign = tmp_path / "foreign"
    authority = make_certificates(own, [])
    issue(make_certificates(foreign, []), foreign, "web", "admin")
    options = {"cert": own / "admin.cert", "cacert": own / "trust"}
    assert find_certificate_role(options, foreign, EMPTY, "web") is None

    issue(authority, own, "api", "client")
    serial = issue(authority, own, "web", "writer").serial
    assert find_certificate_role(options, foreign, EMPTY, "api") == ""
    assert find_certificate_role(options, foreign, EMPTY, "web") == "writer"

    rules = replace(EMPTY, revoked=(Revocation("web", serial, 2**40, b"", "admin", serial),))
    assert find_certificate_role(options, foreign, rules, "web") is None
