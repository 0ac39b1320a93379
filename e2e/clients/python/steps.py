"""Common parts of the scripts: a namespace for each script, steps with a result, and waiting for
conditions.
"""

import os
import sys
import time
import traceback

from kubernetes import client, config
from kubernetes.client.rest import ApiException

#: Image with a web server and small commands. The test loads it on every node.
IMAGE = os.environ.get("ORLOP_TEST_IMAGE", "orlop.dev/e2e-tool:v1")
TIMEOUT_SECONDS = 60 * int(os.environ.get("ORLOP_TIMEOUT_FACTOR", "1"))


def eventually(condition, timeout=TIMEOUT_SECONDS):
    """Waits until `condition` returns true."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.1)


def retried(call, timeout=TIMEOUT_SECONDS):
    """Repeats `call` until it succeeds, and returns its result."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            return call()
        except Exception:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def has_default_objects(core, namespace):
    """Whether controllers have created the objects that pods need: default service account and
    CA certificate.
    """
    accounts = core.list_namespaced_service_account(
        namespace, field_selector="metadata.name=default"
    )
    maps = core.list_namespaced_config_map(
        namespace, field_selector="metadata.name=kube-root-ca.crt"
    )
    return accounts.items and maps.items


def refused(status, call, *arguments, **named):
    """Checks that a call fails with an HTTP status, and returns the response body."""
    try:
        call(*arguments, **named)
    except ApiException as error:
        assert error.status == status, f"status {error.status}, not {status}: {error.body}"
        return str(error.body or error.reason)
    raise AssertionError(f"the request succeeded, expected status {status}")


class Steps:
    """Test steps, which run one after another in the namespace `namespace`."""

    def __init__(self, name):
        config.load_kube_config()
        self.namespace = f"python-{name}-{os.getpid()}"
        self.steps = []
        self.failed = 0

    def step(self, function):
        self.steps.append(function)
        return function

    def run(self, stop_on_failure=False, finally_=lambda: None):
        """Runs the steps, or only those that are named on the command line, and then `finally_`.

        Exits with 1 if a step has failed.
        """
        core = client.CoreV1Api()
        core.create_namespace({"metadata": {"name": self.namespace}})
        eventually(lambda: has_default_objects(core, self.namespace))
        only = sys.argv[1:]
        for step in self.steps:
            if only and step.__name__ not in only:
                continue
            try:
                step()
                print(f"ok   {step.__name__}", flush=True)
            except Exception:
                self.failed += 1
                print(f"FAIL {step.__name__}\n{traceback.format_exc()}", flush=True)
                if stop_on_failure:
                    break
        finally_()
        core.delete_namespace(self.namespace)
        # Do not wait for threads of the clients.
        os._exit(1 if self.failed else 0)
