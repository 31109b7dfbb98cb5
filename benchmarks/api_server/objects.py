"""The Kubernetes objects that the benchmark writes, and the fields that it reads back."""

from datetime import UTC, datetime
from secrets import token_hex
from typing import Any

from msgspec import Struct, field

Document = dict[str, Any]


class Metadata(Struct):
    name: str = ""
    resource_version: str = field(name="resourceVersion", default="0")
    remaining_items: int = field(name="remainingItemCount", default=0)


class Resource(Struct):
    """An object, a list with `items`, or a failure with `code`. Decoding skips all other fields."""

    metadata: Metadata
    items: list[Resource] = []
    code: int = 0

    @property
    def version(self) -> int:
        """The resource version, which is a revision of the store."""
        return int(self.metadata.resource_version)


def node_name(number: int) -> str:
    return f"node-{number}"


def pod_name(number: int) -> str:
    return f"pod-{number}"


def node(number: int) -> Document:
    images = [{"names": [_image()], "sizeBytes": 10**8} for _ in range(20)]
    return {
        "metadata": {"name": node_name(number), "labels": {"kubernetes.io/os": "linux"}},
        "status": {"capacity": {"cpu": "16", "memory": "64Gi", "pods": "110"}, "images": images},
    }


def lease(number: int, resource_version: str = "") -> Document:
    name = node_name(number)
    return {
        "metadata": {"name": name, "resourceVersion": resource_version},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": _now()},
    }


def pod(number: int, node_number: int) -> Document:
    """Return a scheduled Pod.

    An annotation provides much of its size. That is the same to the store as more containers would
    be, and leaves it more of the machine's CPU.
    """
    container = {
        "name": "web",
        "image": _image(),
        "env": [{"name": f"SETTING_{index}", "value": token_hex(32)} for index in range(4)],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
    }
    return {
        "metadata": {
            "name": pod_name(number),
            "labels": {"app": f"web-{number // 20}"},
            "annotations": {"example.com/configuration": token_hex(2_000)},
        },
        "spec": {"nodeName": node_name(node_number), "containers": [container]},
    }


def pod_status() -> Document:
    condition = {"type": "Ready", "status": "True", "message": f"probed at {_now()}"}
    return {"status": {"phase": "Running", "conditions": [condition]}}


def event() -> Document:
    return {
        "metadata": {"name": token_hex(8)},
        "involvedObject": {"kind": "Pod", "namespace": "t", "name": pod_name(0)},
        "reason": "Pulled",
        "message": f"Successfully pulled image {_image()}",
    }


def _image() -> str:
    return f"example.com/web@sha256:{token_hex(32)}"


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
