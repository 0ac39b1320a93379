"""Caddy with Isso: ports 80 and 443, `$PWD`, the client's address, and SQLite in a directory."""

import re
from typing import Any

from lab.commands import run
from stacks.stack import Edit, Stack


class Caddy(Stack):
    name = service = reader = "caddy"
    paths = ("/etc/caddy/Caddyfile", "/srv", "/data/caddy/pki/authorities/local/root.key")
    image = Edit("caddy:2.6", "caddy:2.7")
    variable = Edit("GREETING: hello", "GREETING: welcome")
    file = Edit("X-Edition first", "X-Edition second", "conf/Caddyfile")
    fault = Edit("GREETING: welcome", "GREETING: far too many words")

    def records(self) -> list[str]:
        thread = self.http(443, "/comments/?uri=/post&plain=1", also_accept=404)
        return re.findall(r'"text": *"([\w-]+)"', thread.text)

    def add(self, record: str) -> None:
        self.http(443, "/comments/new?uri=/post", {"text": record, "title": "Post"})

    def answers(self) -> dict[str, Any]:
        page = self.http(443, "/", also_accept=404)
        return {
            "variable": self.http(443, "/greeting").text,
            "file": page.headers["X-Edition"],
            "page": page.text,
            "redirect": self.http(80, "/", also_accept=308).headers["Location"],
            "sees the client": all(map(self._sees_client, self.project.addresses(443))),
        }

    def _sees_client(self, address: str) -> bool:
        (route,) = run("ip", "-json", "route", "get", address).json()
        return self.http(443, "/client", address=address).text == route["prefsrc"]
