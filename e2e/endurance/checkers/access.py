"""Access: whoever was removed gets no answer, on a new connection or on one that was open."""

import base64
import http.client
import re
import ssl
import tempfile
import threading

from history import now
from lab.waiting import poll

REVOCATION_SECONDS = 10
# The server closes a connection that is idle for longer.
KEEP_ALIVE_SECONDS = 2


class Identity:
    """Credentials for a path of the API, with a connection that their holder keeps open."""

    def __init__(self, team, name, path, token=None, certificate=None):
        """`certificate` is PEM with the key. Raises RuntimeError if the credentials do not work."""
        self.team = team
        self.name = name
        self.path = path
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        # Somebody who should have no access does not care who the server is.
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.verify_mode = ssl.CERT_NONE
        if certificate:
            with tempfile.NamedTemporaryFile("w") as file:
                file.write(certificate)
                file.flush()
                self.tls.load_cert_chain(file.name)

        self.lock = threading.Lock()
        self.connection = None
        self.is_revoked = False
        if not poll(self.works_on_open_connection, 120):
            team.history.end("Access", f"{name} is given access, but cannot read {path}")
        threading.Thread(target=self.keep_alive, daemon=True).start()

    @classmethod
    def of_kubeconfig(cls, team, name, path, kubeconfig):
        """Returns the identity with the client certificate in the text of a kubeconfig."""
        parts = [
            re.search(rf'client-{part}-data"?: "?([\w+/=]+)', kubeconfig)[1]
            for part in ("certificate", "key")
        ]
        return cls(team, name, path, certificate=b"\n".join(map(base64.b64decode, parts)).decode())

    def connect(self):
        """Returns a connection to the server of the laptop. It is opened by its first request."""
        address = self.team.network.public[self.team.cluster.entry]
        return http.client.HTTPSConnection(address, 6443, context=self.tls, timeout=5)

    def is_answered(self, connection):
        """Returns whether a request for the path succeeds."""
        try:
            connection.request("GET", self.path, headers=self.headers)
            response = connection.getresponse()
            response.read()
            return response.status == 200
        except (OSError, http.client.HTTPException):
            connection.close()
            return False

    def works_on_new_connection(self):
        """Returns whether the credentials are accepted now."""
        connection = self.connect()
        works = self.is_answered(connection)
        connection.close()
        return works

    def works_on_open_connection(self):
        """Returns whether the open connection is answered.

        Until the revocation, a lost one is opened again.
        """
        with self.lock:
            if not (self.connection and self.connection.sock):
                if self.is_revoked:
                    return False
                self.connection = self.connect()
            return self.is_answered(self.connection)

    def keep_alive(self):
        """Uses the connection until the run ends."""
        while not self.team.clients.stopped.wait(KEEP_ALIVE_SECONDS):
            self.works_on_open_connection()

    def revoked(self, how):
        """Records that a command has reported the end of this access."""
        self.is_revoked = True
        self.team.revoked.append((self, how, now()))


def of_node(team, host):
    """Returns the identity that root on a running member can read from its disk."""
    directory = (
        "/var/lib/orlop" if team.cluster.hosts[host].role == "server" else "/var/lib/orlop-agent"
    )
    certificate = team.network.must(
        host, f"cat {directory}/nodes/{host}/agent.crt {directory}/nodes/{host}/agent.key"
    )
    return Identity(team, f"the host {host}", "/api/v1/services", certificate=certificate)


def check(team):
    """Tries all revoked identities again, because a restore or a rollback can bring access back."""
    for identity, how, time in team.revoked:
        ways = {
            "a new connection": identity.works_on_new_connection,
            "a connection that was open": identity.works_on_open_connection,
        }
        for way, works in ways.items():
            seconds = max(0, time + REVOCATION_SECONDS - now())
            if not poll(lambda works=works: not works(), seconds):
                team.history.fail(
                    "Access", f"after {how}, {identity.name} still reads {identity.path} on {way}"
                )
