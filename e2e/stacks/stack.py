"""What the test must know about a stack, and the visit that follows each step."""

import abc
import dataclasses
import json
import shutil
import ssl
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, TypeVar

from lab.commands import CommandError
from lab.traffic import Response, http_request
from lab.waiting import scaled, ticks
from stacks.engines import Project

T = TypeVar("T")

PROJECTS = Path(__file__).with_name("projects")
HOST = "site.lan"
# Seconds for which a client repeats a failing request, because the programs may be starting.
PATIENCE = 120


@dataclasses.dataclass(frozen=True)
class Edit:
    """The replacement of a text in a file of the project."""

    old: str
    new: str
    file: str = "compose.yaml"

    def apply(self, folder: Path) -> None:
        path = folder / self.file
        text = path.read_text()
        assert self.old in text, f"{path} lacks {self.old!r}"
        path.write_text(text.replace(self.old, self.new))

    def revert(self, folder: Path) -> None:
        Edit(self.new, self.old, self.file).apply(folder)


@dataclasses.dataclass(frozen=True)
class Observation:
    """What a client has found. Each record is the name of the step after which it was added."""

    records: list[str]
    answers: dict[str, Any]


class Stack(abc.ABC):
    """A folder in projects/, its edits, and its client.

    A method of the client fails while the application does not answer, and is then repeated.
    """

    name: ClassVar[str]
    # The service whose image `image` changes, and paths in it whose owners and modes must agree.
    service: ClassVar[str]
    paths: ClassVar[Sequence[str]]
    image: ClassVar[Edit]
    # These two edits change the answers "variable" and "file". `reader` reads the file.
    variable: ClassVar[Edit]
    file: ClassVar[Edit]
    reader: ClassVar[str]
    # An edit that breaks a service, without changing its image.
    fault: ClassVar[Edit]
    # Whether the first deployment needs --yes, because the project mounts paths of the host.
    needs_privileges: ClassVar[bool] = False
    # Whether `service` finds its data only under the host name with which it wrote the data.
    names_data_after_host: ClassVar[bool] = False

    def __init__(self, project: Project) -> None:
        self.project = project

    @classmethod
    def check_out(cls, parent: Path) -> Path:
        """Makes the project folder. A stack adds what Git cannot hold, such as owners."""
        return Path(shutil.copytree(PROJECTS / cls.name, parent / cls.name))

    def set_up(self) -> None:  # noqa: B027
        """Does what a user does after the first start, such as creating an account."""

    @abc.abstractmethod
    def records(self) -> list[str]:
        """Reads all records."""

    @abc.abstractmethod
    def add(self, record: str) -> None:
        """Adds a record."""

    @abc.abstractmethod
    def answers(self) -> dict[str, Any]:
        """Returns answers of the application, at least "variable" and "file"."""

    def visit(self, step: str) -> Observation:
        """Reads the answers and all earlier records, and adds the record `step`."""
        answers = self.patiently(self.answers)
        # A repeated request may have added a record twice.
        records = sorted(set(self.patiently(self.records)))

        script = f"echo $IMAGE_TAG; stat -Lc '%n %u:%g %a' {' '.join(self.paths)}"
        answers["image"], *answers["owners"] = self.project.shell(self.service, script).splitlines()

        def add() -> None:
            self.add(step)
            assert step in self.records()

        self.patiently(add)
        return Observation(records, answers)

    def patiently(self, action: Callable[[], T]) -> T:
        """Returns the first result of an action. A wrong result is no reason to repeat it."""
        for _ in ticks(scaled(PATIENCE), interval=1):
            try:
                return action()
            except (AssertionError, CommandError, OSError) as error:
                failure = error
        raise AssertionError(
            f"{self.name} does not answer:\n{self.project.describe()}"
        ) from failure

    def address(self, port: int) -> str:
        addresses = self.project.addresses(port)
        assert addresses, f"port {port} is not published"
        return addresses[0]

    def http(
        self,
        port: int,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        method: str | None = None,
        also_accept: int | None = None,
        address: str | None = None,
    ) -> Response:
        """Sends a request that must succeed. A body that is no string is sent as JSON."""
        all_headers = {"Host": HOST, **(headers or {})}
        if body is not None and not isinstance(body, str):
            body = json.dumps(body)
            all_headers["Content-Type"] = "application/json"

        method = method or ("GET" if body is None else "POST")
        tls = ssl._create_unverified_context() if port == 443 else None
        address = address or self.address(port)
        response = http_request(method, address, port, path, all_headers, body, tls, scaled(30))
        is_accepted = 200 <= response.status < 300 or response.status == also_accept
        assert is_accepted, f"{method} {path}: {response.status} {response.text[:500]}"
        return response
