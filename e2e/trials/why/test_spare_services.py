"""Operators and charts create Services that have no endpoints by design, and no clients."""

import time

import pytest

from lab.api import Object
from lab.cluster import Namespace
from lab.manifests import manifest
from lab.waiting import wait_until
from trials.apps.database_operator import DatabaseOperator

pytestmark = pytest.mark.xfail(
    raises=AssertionError,
    reason="a Service whose selector matches no pod is a problem, even if nothing uses it",
)


def assert_is_no_problem(namespace: Namespace, spare_service: Object) -> None:
    namespace.apply(spare_service)
    # A Service that was just created would not be reported anyway.
    time.sleep(45)

    services = namespace.cluster.status("-n", namespace.name)["sections"]["services"]
    assert services["health"] != "problem", services["findings"]


def test_read_only(namespace: Namespace) -> None:
    """CloudNativePG's Service for the replicas of a database with one instance is no problem."""
    with DatabaseOperator(namespace) as operator:
        namespace.apply(operator.database())
        wait_until(operator.is_ready, "the database is ready", 120)

        owners = namespace.pod("db-1")["metadata"]["ownerReferences"]
        spec = {"selector": {"database": "db", "role": "replica"}, "ports": [{"port": 5432}]}
        read_only = manifest("v1", "Service", "db-ro", spec, ownerReferences=owners)
        assert_is_no_problem(namespace, read_only)


def test_scrape_target(namespace: Namespace) -> None:
    """kube-prometheus-stack's headless Service for a component that Orlop lacks is no problem."""
    spec = {
        "clusterIP": "None",
        "selector": {"component": "etcd"},
        "ports": [{"name": "http-metrics", "port": 2381}],
    }
    labels = {"app.kubernetes.io/managed-by": "Helm"}
    target = manifest("v1", "Service", "monitoring-kube-etcd", spec, labels=labels)
    assert_is_no_problem(namespace, target)
