"""Commands of kubectl that tutorials and installation guides rely on."""

from pathlib import Path

import pytest

from lab.cluster import Namespace
from lab.http_server import HttpServer, Reply
from lab.images import BOX

SETTINGS = """
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, labels: {app: shop}}
data: {color: red}
"""


def test_apply_url(namespace: Namespace) -> None:
    """`orlop apply -f URL` works. The installation guides of most projects begin with it."""
    with HttpServer(lambda _: Reply(body=SETTINGS.encode())) as server:
        namespace.orlop("apply", "-f", f"{server.url}/install.yaml")

    assert namespace.api.get(namespace.path("configmaps/settings"))["data"] == {"color": "red"}


def test_diff(namespace: Namespace, work: Path) -> None:
    """`orlop diff -f FILE` shows what an apply would change."""
    namespace.apply(SETTINGS)
    changed = work / "settings.yaml"
    changed.write_text(SETTINGS.replace("red", "blue"))

    result = namespace.orlop("diff", "-f", changed, check=False)

    assert result.status == 1
    assert "+  color: blue" in result.output


@pytest.mark.needs("kustomize")
def test_kustomize(namespace: Namespace, work: Path) -> None:
    """`orlop apply -k DIRECTORY` works as with kubectl."""
    (work / "settings.yaml").write_text(SETTINGS)
    (work / "kustomization.yaml").write_text("namePrefix: prod-\nresources: [settings.yaml]\n")

    assert "prod-settings" in namespace.orlop("apply", "-k", work).output


def test_run(namespace: Namespace) -> None:
    """`orlop run` starts a pod, as in the first lesson of most tutorials."""
    namespace.orlop("run", "first", "--image", BOX)

    namespace.wait_until_running("first")
