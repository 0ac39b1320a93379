"""WordPress with nginx and MariaDB: an application that shares a volume with its proxy."""

import urllib.parse
import xmlrpc.client
from typing import Any

from stacks.stack import Edit, Stack


class WordPress(Stack):
    """A record is an upload: a row in the database, and a file that nginx serves."""

    name = service = "wordpress"
    paths = ("/var/www/html", "/var/www/html/wp-config.php", "/var/www/html/wp-content")
    image = Edit("wordpress:6.1-fpm", "wordpress:6.2-fpm")
    variable = Edit("http://first.lan", "http://second.lan")
    file = Edit("X-Edition first", "X-Edition second", "nginx.conf")
    reader = "nginx"
    fault = Edit("WORDPRESS_DB_PASSWORD: secret", "WORDPRESS_DB_PASSWORD: wrong")

    def set_up(self) -> None:
        form = {
            "weblog_title": "Blog",
            "user_name": "ann",
            "admin_password": "secret",
            "admin_password2": "secret",
            "admin_email": "ann@example.com",
        }
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        self.http(8080, "/wp-admin/install.php?step=2", urllib.parse.urlencode(form), headers)

    def records(self) -> list[str]:
        links = [upload["link"] for upload in self._call("wp.getMediaLibrary")]
        return [self.http(8080, urllib.parse.urlparse(link).path).text for link in links]

    def add(self, record: str) -> None:
        upload = {"name": f"{record}.txt", "type": "text/plain", "bits": f"{record}\n".encode()}
        self._call("wp.uploadFile", upload)

    def answers(self) -> dict[str, Any]:
        return {
            "variable": self._call("wp.getOptions", ["home_url"])["home_url"]["value"],
            "file": self.http(8080, "/wp-login.php").headers["X-Edition"],
        }

    def _call(self, method: str, *arguments: Any) -> Any:
        request = xmlrpc.client.dumps((0, "ann", "secret", *arguments), method)
        response = self.http(8080, "/xmlrpc.php", request).text
        assert response, "WordPress cannot reach its database"
        (result,), _ = xmlrpc.client.loads(response)
        return result
