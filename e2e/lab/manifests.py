"""Builders of small API objects, for tests that need many similar objects.

Keyword arguments are fields of the spec:
    namespace.apply(object_list(deployment("web", pod_spec(), replicas=2), service("web")))
"""

from typing import Any

from lab.api import Object
from lab.images import BOX

# Scripts for containers.
WEB_SERVER = "echo hello > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"
SLEEP = "exec sleep 36000"

# The size that a volume of a Compose file has by default.
DEFAULT_VOLUME_SIZE = "1Gi"


def manifest(api_version: str, kind: str, name: str, spec: Object, **metadata: Any) -> Object:
    return {
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": name, **metadata},
        "spec": spec,
    }


def object_list(*items: Object) -> Object:
    """Returns a List, with which one command applies several objects."""
    return {"apiVersion": "v1", "kind": "List", "items": list(items)}


def pod_spec(script: str = WEB_SERVER, container: Object | None = None, **spec: Any) -> Object:
    """Returns a spec whose container `main` runs a script, and has the fields of `container`."""
    main = {"name": "main", "image": BOX, "command": ["sh", "-c", script], **(container or {})}
    return {"terminationGracePeriodSeconds": 1, "containers": [main], **spec}


def pod(
    name: str, script: str = WEB_SERVER, container: Object | None = None, **spec: Any
) -> Object:
    """Returns a pod with the label app=NAME."""
    return manifest("v1", "Pod", name, pod_spec(script, container, **spec), labels={"app": name})


def deployment(name: str, template_spec: Object, **spec: Any) -> Object:
    """Returns a Deployment whose pods have the label app=NAME."""
    defaults = {
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": template_spec},
    }
    return manifest("apps/v1", "Deployment", name, defaults | spec)


def service(name: str, **spec: Any) -> Object:
    """Returns a Service for port 8080 of the pods with the label app=NAME."""
    defaults = {"selector": {"app": name}, "ports": [{"port": 8080}]}
    return manifest("v1", "Service", name, defaults | spec)


def ingress(
    name: str, host: str, backend: str, annotations: Object | None = None, **spec: Any
) -> Object:
    """Returns an Ingress that sends all requests for a host to port 8080 of a Service."""
    target = {"service": {"name": backend, "port": {"number": 8080}}}
    path = {"path": "/", "pathType": "Prefix", "backend": target}
    spec = {"rules": [{"host": host, "http": {"paths": [path]}}], **spec}
    return manifest("networking.k8s.io/v1", "Ingress", name, spec, annotations=annotations or {})


def job_spec(script: str, container: Object | None = None) -> Object:
    """Returns the spec of a Job that tries a script once."""
    template = {"spec": pod_spec(script, container, restartPolicy="Never")}
    return {"backoffLimit": 0, "template": template}


def cron_job(name: str, job: Object, schedule: str = "0 0 29 2 *", **spec: Any) -> Object:
    """Returns a CronJob. By default it is due only on leap days."""
    spec = {"schedule": schedule, "jobTemplate": {"spec": job}, **spec}
    return manifest("batch/v1", "CronJob", name, spec)


def claim(
    name: str, size: str = DEFAULT_VOLUME_SIZE, annotations: Object | None = None, **spec: Any
) -> Object:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, **spec}
    return manifest("v1", "PersistentVolumeClaim", name, spec, annotations=annotations or {})


def pod_with_claim(name: str, node: str | None = None, script: str = SLEEP) -> Object:
    """Returns a pod that mounts the claim of the same name at /data."""
    spec: Object = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}
    if node:
        spec["nodeSelector"] = {"kubernetes.io/hostname": node}
    return pod(name, script, {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}, **spec)


def external_service(name: str, address: str, *ports: int) -> list[Object]:
    """Returns a Service for port 80, and an EndpointSlice NAME-PORT for each server of the test."""
    slices = [
        {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": f"{name}-{port}", "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": port}],
            "endpoints": [{"addresses": [address]}],
        }
        for port in ports
    ]
    return [manifest("v1", "Service", name, {"ports": [{"port": 80}]}), *slices]
