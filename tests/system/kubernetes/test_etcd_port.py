"""The chart's etcd port, set up as described in docs/kubernetes.md."""

from tests.support.external.external_commands import eventually
from tests.system.kubernetes.namespace import INITIAL_MEMBERS, Namespace

# This program gets the member list from the Service, and then writes through each member.
_CLIENT = """
import json, ssl, sys, urllib.request

tls = ssl.create_default_context(cafile="/tmp/ca.crt")
tls.load_cert_chain("/tmp/tls.crt", "/tmp/tls.key")

def post(url, body):
    return json.load(urllib.request.urlopen(url, json.dumps(body).encode(), 10, context=tls))

for member in post(sys.argv[1] + "/v3/cluster/member/list", {})["members"]:
    post(member["clientURLs"][0] + "/v3/kv/put", {"key": "aw==", "value": "dg=="})
    print(member["name"])
"""


def test_a_user_writes_through_the_service_and_through_each_member(dkv: Namespace) -> None:
    make_secrets = ("certs", "kubernetes", "--etcd", "--namespace", dkv.name)
    dkv.apply(dkv.ctl_outside(*make_secrets))
    dkv.install("etcd.enabled=true")
    dkv.ctl("access", "user", "add", "app", "--role", "writer")
    dkv.apply(dkv.ctl_outside(*make_secrets, "--client", "app"))
    for file, content in dkv.get("secret", "dkv-etcd-client-app")["data"].items():
        write = ("sh", "-c", f"base64 -d >/tmp/{file}")
        dkv.kubectl("exec", "--stdin", "deploy/dkv-admin", "--", *write, input=content.encode())

    client = ("python3", "-c", _CLIENT, f"https://dkv.{dkv.name}.svc:2379")
    output = eventually(
        lambda: dkv.kubectl("exec", "deploy/dkv-admin", "--", *client), "the puts succeed"
    )

    assert sorted(output.split()) == list(INITIAL_MEMBERS)
    assert dkv.ctl("get", "k") == "v"
