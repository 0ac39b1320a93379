"""TLS keys and certificates, made with openssl."""

from pathlib import Path

from lab import needs
from lab.commands import run

LIFETIME_DAYS = 90

_with_new_key = run.bind(
    "openssl", "req", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"
)


def self_signed(folder: Path, host: str, days_left: int = LIFETIME_DAYS) -> tuple[Path, Path]:
    """Writes a certificate and its key, and returns their paths. Fewer days need libfaketime."""
    openssl = _with_new_key.bind("-x509", "-days", LIFETIME_DAYS)
    if age_days := LIFETIME_DAYS - days_left:
        library = needs.faketime_libraries()[0]
        openssl = openssl.bind(env={"LD_PRELOAD": library, "FAKETIME": f"-{age_days}d"})

    certificate = folder / f"{host}.crt"
    key = folder / f"{host}.key"
    names = ["-subj", f"/CN={host}", "-addext", f"subjectAltName=DNS:{host}"]
    openssl(*names, "-out", certificate, "-keyout", key)
    return certificate, key


def signing_request(key: Path) -> str:
    """Writes a new key, and returns a certificate signing request for it, in PEM."""
    return _with_new_key("-subj", "/CN=request", "-keyout", key).stdout
