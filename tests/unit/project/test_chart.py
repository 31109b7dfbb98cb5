"""What the Helm chart renders. No cluster is asked; without Helm, most tests are skipped."""

import re
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

from dkv import __version__
from dkv_cli.ctl.main import cli as dkvctl
from dkv_cli.entry_point import LazyCommand
from dkv_cli.node.main import dkv

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "kubernetes/dkv"
SWITCHES = ("outside", "etcd", "dashboard", "backup", "networkPolicy", "monitoring")
EVERYTHING = (
    *(f"{switch}.enabled=true" for switch in SWITCHES),
    "replicas=5",
    "featureLevelMax=3",
    "restore.until=2030-01-31T12:00:00Z",
    "dashboard.hosts={dkv.example}",
)

Objects = dict[str, Any]  # by "Kind/name"


def _template(*arguments: str) -> subprocess.CompletedProcess[str]:
    if shutil.which("helm") is None:
        pytest.skip("helm is not installed")
    return subprocess.run(("helm", "template", *arguments), capture_output=True, text=True)


def _parse(text: str) -> Objects:
    return {f"{o['kind']}/{o['metadata']['name']}": o for o in yaml.safe_load_all(text) if o}


@cache
def _render(*values: str, options: tuple[str, ...] = ()) -> Objects:
    done = _template("dkv", str(CHART), *options, *(f"--set={value}" for value in values))
    assert done.returncode == 0, done.stderr
    return _parse(done.stdout)


def _pods(objects: Objects) -> Objects:
    """Each pod or pod template, by the object that makes it."""
    pods = {}
    for name, found in objects.items():
        spec = found["spec"].get("jobTemplate", found)["spec"]
        if "template" in spec or "containers" in spec:
            pods[name] = spec.get("template", found)
    return pods


def _containers(pod: Any) -> list[Any]:
    return [*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"]]


def _hooks(job: Any) -> set[str]:
    return set(job["metadata"].get("annotations", {}).get("helm.sh/hook", "").split(",")) - {""}


def test_the_chart_has_the_version_of_dkv() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == __version__
    assert chart["version"] == __version__.replace(".dev", "-dev")


def test_the_alerts_are_those_of_compose() -> None:
    ours = CHART / "alerts.yml"
    theirs = ROOT / "compose/alerts.yml"
    assert ours.read_text() == theirs.read_text(), "run `make kubernetes-yaml`"


def test_the_plain_file_is_current() -> None:
    plain = _parse((ROOT / "kubernetes/dkv.yaml").read_text())
    assert plain == _render(options=("--no-hooks",)), "run `make kubernetes-yaml`"


def test_the_plain_file_needs_no_helm_and_fits_any_namespace() -> None:
    plain = _render(options=("--no-hooks",))
    assert plain == _render(options=("--no-hooks", "--namespace=other"))
    assert not any(map(_hooks, plain.values()))


def test_every_pod_is_restricted_and_has_no_shell() -> None:
    pods = _pods(_render(*EVERYTHING))
    assert len(pods) == 8
    for pod in pods.values():
        spec = pod["spec"]
        assert spec["securityContext"]["runAsNonRoot"]
        assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert spec["enableServiceLinks"] is spec["automountServiceAccountToken"] is False
        kinds = {kind for volume in spec["volumes"] for kind in volume}
        assert kinds <= {"name", "emptyDir", "secret", "persistentVolumeClaim"}
        for container in _containers(pod):
            assert container["securityContext"]["allowPrivilegeEscalation"] is False
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
            assert container.get("command", ["dkv"])[0] in ("dkv", "dkvctl", "sleep")


def test_every_variable_command_and_option_exists() -> None:
    variables = {f"DKV_{str(p.name).upper()}" for p in dkv.params}
    variables |= {"NAMESPACE", *(str(p.envvar) for p in dkvctl.params)}
    for pod in _pods(_render(*EVERYTHING)).values():
        for container in _containers(pod):
            assert {variable["name"] for variable in container["env"]} <= variables
            program, *words = container.get("command", ["dkv"]) + container.get("args", [])
            command: Any = {"dkv": dkv, "dkvctl": dkvctl}.get(program)
            while words and isinstance(command, click.Group):
                command = command.get_command(click.Context(command), words.pop(0))
                assert command is not None
                command = command.load() if isinstance(command, LazyCommand) else command
            if command is not None:
                command.make_parser(click.Context(command)).parse_args(words)


def test_services_and_the_budget_select_only_their_own_pods() -> None:
    objects = _render(*EVERYTHING)
    selected = {}
    for name, found in objects.items():
        if found["kind"] in ("Service", "PodDisruptionBudget"):
            selector = found["spec"]["selector"]
            labels = selector.get("matchLabels", selector).items()
            pods = _pods(objects).items()
            selected[name] = [n for n, pod in pods if labels <= pod["metadata"]["labels"].items()]
    assert selected == {
        "Service/dkv": ["StatefulSet/dkv"],
        "Service/dkv-peers": ["StatefulSet/dkv"],
        "PodDisruptionBudget/dkv": ["StatefulSet/dkv"],
        "Service/dkv-dashboard": ["Deployment/dkv-dashboard"],
    }


def test_a_node_sees_its_own_key_and_never_the_admins() -> None:
    pod = _pods(_render(*EVERYTHING))["StatefulSet/dkv"]
    secrets = {
        v["secret"]["secretName"]: v["name"] for v in pod["spec"]["volumes"] if "secret" in v
    }
    assert set(secrets) == {"dkv-certs", "dkv-keys", "dkv-etcd"}
    for container in _containers(pod):
        [mount] = [m for m in container["volumeMounts"] if m["name"] == secrets["dkv-keys"]]
        assert mount["subPathExpr"] == "$(DKV_NAME).key"


def test_the_dashboard_has_its_own_key_logs_no_link_and_has_a_network_policy() -> None:
    objects = _render(*EVERYTHING)
    pod = _pods(objects)["Deployment/dkv-dashboard"]
    secrets = [v["secret"]["secretName"] for v in pod["spec"]["volumes"] if "secret" in v]
    assert secrets == ["dkv-client-dashboard"]
    assert "--link-file=/tmp/link" in _containers(pod)[0]["command"]
    assert objects["NetworkPolicy/dkv-dashboard"]["spec"] == {
        "podSelector": {"matchLabels": pod["metadata"]["labels"]},
        "policyTypes": ["Ingress"],
    }
    opened = _render(*EVERYTHING, "networkPolicy.dashboard[0].ipBlock.cidr=10.0.0.0/8")
    assert opened["NetworkPolicy/dkv-dashboard"]["spec"]["ingress"] == [
        {"ports": [{"port": 8080}], "from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}
    ]


def _ports(objects: Objects) -> dict[str, set[int]]:
    """The ports of the nodes' Services, and those that the policy opens for clients."""
    lists = {name: objects[name]["spec"]["ports"] for name in ("Service/dkv", "Service/dkv-peers")}
    lists["policy"] = objects["NetworkPolicy/dkv"]["spec"]["ingress"][1]["ports"]
    return {name: {each["port"] for each in ports} for name, ports in lists.items()}


def test_the_etcd_port_is_reached_wherever_the_client_port_is() -> None:
    without = _ports(_render("networkPolicy.enabled=true"))
    assert all(3000 in ports and 2379 not in ports for ports in without.values())
    with_port = _ports(_render("networkPolicy.enabled=true,etcd.enabled=true"))
    assert with_port == {name: ports | {2379} for name, ports in without.items()}


@pytest.mark.parametrize(
    ("values", "secret", "files"),
    [
        ("", "dkv-etcd", {"CERT": "tls.crt", "KEY": "tls.key", "CLIENT_CA": "ca.crt"}),
        (
            ",etcd.secretName=issued,etcd.clientCertificates=false",
            "issued",
            {"CERT": "tls.crt", "KEY": "tls.key"},
        ),
    ],
)
def test_the_etcd_port_reads_its_secret(values: str, secret: str, files: dict[str, str]) -> None:
    pod = _pods(_render(f"etcd.enabled=true{values}"))["StatefulSet/dkv"]
    [node] = _containers(pod)
    [volume] = [
        v for v in pod["spec"]["volumes"] if v.get("secret", {}).get("secretName") == secret
    ]
    [mount] = [m for m in node["volumeMounts"] if m["name"] == volume["name"]]
    assert "subPath" not in mount, "a renewal would not arrive"
    given = {v["name"]: v["value"] for v in node["env"] if v["name"].startswith("DKV_ETCD_")}
    assert given == {f"DKV_ETCD_{k}": f"{mount['mountPath']}/{file}" for k, file in files.items()}


@pytest.mark.parametrize(("replicas", "needed"), [(1, 0), (2, 2), (4, 3), (9, 8)])
def test_replicas_change_members_and_budget_but_restart_no_pod(replicas: int, needed: int) -> None:
    before = _render(parts := "dashboard.enabled=true,etcd.enabled=true")
    after = _render(parts, f"replicas={replicas}", options=("--is-upgrade",))
    for name in ("StatefulSet/dkv", "Deployment/dkv-admin", "Deployment/dkv-dashboard"):
        assert _pods(after)[name] == _pods(before)[name]
    assert after["PodDisruptionBudget/dkv"]["spec"]["minAvailable"] == needed
    for name in ("Job/dkv-scale", "Job/dkv-await-members"):
        command = _containers(_pods(after)[name])[0]["command"]
        assert [w for w in command if w.startswith("dkv-")] == [f"dkv-{i}" for i in range(replicas)]


def test_invitations_never_wait_for_helm_to_see_ready_pods() -> None:
    objects = _render("replicas=5")
    jobs = {
        (frozenset(_hooks(objects[name])), "--no-wait" in _containers(pod)[0]["command"])
        for name, pod in _pods(objects).items()
        if name.startswith("Job/")
    }
    assert jobs == {
        (frozenset(), True),  # an ordinary Job, for the first install
        (frozenset({"pre-upgrade", "pre-rollback"}), True),
        (frozenset({"post-upgrade", "post-rollback"}), False),
    }
    assert "Job/dkv-invite" not in _render("replicas=5", options=("--is-upgrade",))


def test_a_job_that_was_ended_does_not_linger() -> None:
    """It would go on changing the members, against the Job of the next upgrade."""
    jobs = [pod for name, pod in _pods(_render(*EVERYTHING)).items() if name.startswith("Job/")]
    assert [job["spec"].get("terminationGracePeriodSeconds") for job in jobs] == [1, 1, 1]


def test_each_metric_of_an_alert_is_narrowed_to_the_release() -> None:
    ours = _render(*EVERYTHING)["PrometheusRule/dkv"]["spec"]["groups"][0]["rules"]
    theirs = yaml.safe_load((CHART / "alerts.yml").read_text())["groups"][0]["rules"]
    narrow = 'namespace="default",service="dkv-peers"'
    for our, their in zip(ours, theirs, strict=True):
        assert our["expr"].count(narrow) == len(re.findall(r"\bdkv_|\bup\b", their["expr"]))
        assert our["expr"].replace(f"{{{narrow}}}", "").replace(f"{narrow},", "") == their["expr"]


def test_a_level_of_0_is_not_held() -> None:
    """`helm upgrade --reuse-values` ignores null, so a number must end the hold."""
    assert _render("featureLevelMax=0") == _render() != _render("featureLevelMax=3")


def test_a_large_number_reaches_the_node_as_it_was_written(tmp_path: Path) -> None:
    (tmp_path / "values.yaml").write_text("env: {DKV_LOG_KEEP_ENTRIES: 20000000}")
    pod = _pods(_render(options=(f"--values={tmp_path}/values.yaml",)))["StatefulSet/dkv"]
    assert {"name": "DKV_LOG_KEEP_ENTRIES", "value": "20000000"} in _containers(pod)[0]["env"]


@pytest.mark.parametrize(
    ("name", "values", "message"),
    [
        ("dkv", "replicas=2", "needs all 3 founders"),
        ("dkv", "founders=1,replicas=2", "one founder cannot grow"),
        ("dkv", "backup.enabled=true,admin.enabled=false", "need admin.enabled"),
        ("dkv", "replicas=10", "replicas"),
        ("dkv", "replicas=0", "replicas"),
        ("dkv", "replica=5", "replica"),
        ("dkv", "restore.until=tomorrow", "until"),
        ("a.b", "replicas=3", "becomes a host name"),
        ("a" * 41, "replicas=3", "at most 40"),
    ],
)
def test_harmful_values_are_refused(name: str, values: str, message: str) -> None:
    done = _template(name, str(CHART), f"--set={values}")
    assert done.returncode != 0
    assert message in done.stderr
