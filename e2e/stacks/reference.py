"""What the client of a stack observes under Docker, and the intended differences from that."""

import dataclasses
import hashlib
import inspect
import json
import logging
import re
from pathlib import Path

from lab import docker, needs
from lab.simulation.machines import write_atomically
from stacks import steps
from stacks.engines import DockerProject
from stacks.images import Store
from stacks.stack import PROJECTS, Observation, Stack

# The steps in which Docker loses the records of a stack, and Orlop keeps them. Each reason is a row
# of "Differences from Docker" in docs/reference/compose.md.
LOST_BY_DOCKER = {
    # A new container has a new host name, after which RabbitMQ names its database.
    "celery": ("image", "down-up"),
    # After `down`, a service has new anonymous volumes.
    "redis": ("down-up",),
}

# Owners and modes under Docker that are different under Orlop, with a row in the same table.
OTHER_MODES = {
    # The project lacks this directory.
    "/mosquitto/data 1883:1883 755": "/mosquitto/data 1883:1883 777",
}

log = logging.getLogger(__name__)


def observe(kind: type[Stack], engine: docker.Engine, work: Path) -> dict[str, Observation]:
    """Returns the observation after each common step. The stack runs only if its inputs are new."""
    cache = needs.clients_directory() / f"stacks/observed/{kind.name}-{_digest(kind, engine)}.json"
    if cache.exists():
        saved = json.loads(cache.read_text())
        return {step: Observation(**fields) for step, fields in saved.items()}

    stack = kind(DockerProject(engine, kind.check_out(work / "docker")))
    observed = {}
    try:
        for step, perform in steps.COMMON.items():
            perform(stack)
            observed[step] = stack.visit(step)
            log.info("%s under Docker, %s: %s", kind.name, step, observed[step])
    finally:
        stack.project.remove()
    _check(kind, observed)

    cache.parent.mkdir(exist_ok=True)
    write_atomically(cache, json.dumps(observed, default=dataclasses.asdict, indent=2))
    return observed


def expected_answers(under_docker: dict[str, Observation], step: str) -> dict[str, object]:
    """Returns the answers under Orlop. The steps that only Orlop has must change no answer."""
    answers = under_docker.get(step, under_docker["down-up"]).answers
    return {**answers, "owners": [OTHER_MODES.get(line, line) for line in answers["owners"]]}


def _check(kind: type[Stack], observed: dict[str, Observation]) -> None:
    """Checks that the client notices each edit, and that Docker loses only the declared records."""
    for edit in ("variable", "file", "image"):
        assert observed[edit].answers[edit] != observed["start"].answers[edit]

    records: list[str] = []
    for step, observation in observed.items():
        if step in LOST_BY_DOCKER.get(kind.name, ()):
            records.clear()
        assert observation.records == sorted(records), f"after the step {step}"
        records.append(step)


def _digest(kind: type[Stack], engine: docker.Engine) -> str:
    """Returns a digest of the project, its images, its client, the steps and Docker's version."""
    files = [path for path in sorted((PROJECTS / kind.name).rglob("*")) if path.is_file()]
    texts = [path.read_text() for path in files]
    texts += [text.replace(kind.image.old, kind.image.new) for text in texts]
    references = re.findall(r"(?:image:|FROM) (\S+):(\S+)", "".join(texts))

    inputs = [
        texts,
        [Store().resolve(repository, tag) for repository, tag in references],
        Path(inspect.getfile(kind)).read_text(),
        [inspect.getsource(step) for step in steps.COMMON.values()],
        [inspect.getsource(Stack.visit), inspect.getsource(DockerProject.up)],
        LOST_BY_DOCKER.get(kind.name),
        engine.docker("version", "--format", "{{.Server.Version}}").stdout,
        engine.compose("version").stdout,
    ]
    return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()[:16]
