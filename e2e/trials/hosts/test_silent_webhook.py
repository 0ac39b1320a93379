"""A webhook for all resources stops answering (kubernetes#90217, gatekeeper#870).

With `failurePolicy: Ignore`, each write of a user then takes 10 seconds. The controllers must still
get their Lease, because only they could replace the pod of the webhook.
"""

import socket
import time

import pytest

from lab import faults, manifests
from lab.waiting import eventually
from trials.hosts.servers import SERVER_NEEDS, Servers

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

WEBHOOK_PORT = 8443


def test_silent_webhook(servers: Servers) -> None:
    """The controllers work again within 70 seconds after their server has crashed."""
    address = servers.lab.test_address
    with socket.create_server((address, WEBHOOK_PORT), backlog=1000):
        servers.namespace.apply(f"""
            apiVersion: admissionregistration.k8s.io/v1
            kind: ValidatingWebhookConfiguration
            metadata:
              name: all
            webhooks:
              - name: all.policy.example
                admissionReviewVersions: [v1]
                sideEffects: None
                failurePolicy: Ignore
                clientConfig:
                  url: https://{address}:{WEBHOOK_PORT}/
                rules:
                  - apiGroups: ["*"]
                    apiVersions: ["*"]
                    operations: [CREATE, UPDATE]
                    resources: ["*"]
        """)

        crashed = servers.controller()
        namespace = servers.via[servers.lab.others(crashed)[0]]
        with faults.killed(crashed):
            time.sleep(2)

        deployment = manifests.deployment("web", manifests.pod_spec())
        namespace.api.create(namespace.path("deployments", "apps/v1"), deployment)
        for attempt in eventually(60, interval=1):
            with attempt:
                assert namespace.api.items(namespace.path("replicasets", "apps/v1")) != []
