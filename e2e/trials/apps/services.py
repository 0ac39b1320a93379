"""Observing the services of an App."""

from lab.app import App
from lab.waiting import assert_becomes


def pod_uids(app: App, service: str) -> set[str]:
    """Returns the UIDs of a service's pods. Unlike a name, a UID changes with each replacement."""
    return {pod["metadata"]["uid"] for pod in app.pods(service)}


def is_running(app: App, service: str) -> bool:
    return any(pod["status"]["phase"] == "Running" for pod in app.pods(service))


def replica_outputs(app: App, service: str, script: str) -> list[str]:
    """Returns the standard output of a script in each replica, in the order of the pods' names."""
    pods = sorted(app.pod_names(service))
    return [app.namespace.exec(pod, script, check=False).stdout.strip() for pod in pods]


def assert_prints(app: App, service: str, script: str, words: str) -> None:
    """Asserts that a script prints these words, at the latest when a replaced pod is gone."""
    assert_becomes(lambda: app.shell(service, script).split(), words.split(), 15, interval=2)
