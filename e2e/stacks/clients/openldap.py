"""OpenLDAP: a hardened container, a service that exits without being awaited, and no ports."""

import re
from typing import Any

from stacks.stack import Edit, Stack

AS_ADMIN = "-x -D cn=admin,o=example -w"


class OpenLdap(Stack):
    name = "openldap"
    service = reader = "ldap"
    paths = ("/var/lib/ldap", "/var/lib/ldap/data.mdb")
    image = Edit("openldap:2.5", "openldap:2.6")
    variable = Edit("ADMIN_PASSWORD=first", "ADMIN_PASSWORD=second", ".env")
    file = Edit("telephoneNumber by * read", "telephoneNumber by * none", "access.conf")
    fault = Edit("LDAP_LOGLEVEL: none", "LDAP_LOGLEVEL: chatty")

    def records(self) -> list[str]:
        return re.findall(r"(?m)^ou: (.+)", self._run("ldapsearch -x -LLL -b o=example"))

    def add(self, record: str) -> None:
        entry = f"dn: ou={record},o=example\nobjectClass: organizationalUnit"
        self._run(f"echo '{entry}' | ldapadd {AS_ADMIN} $ADMIN_PASSWORD || [ $? = 68 ]")

    def answers(self) -> dict[str, Any]:
        return {
            "file": self._run("ldapsearch -x -LLL -b o=example -s base"),
            # 49 means that the password is wrong.
            "variable": self._run(f"ldapwhoami {AS_ADMIN} second 2>&1 || [ $? = 49 ]"),
        }

    def _run(self, script: str) -> str:
        return self.project.shell("tools", script)
