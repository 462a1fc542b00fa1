"""Command lines for etcd members on loopback."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Final

from pinfold.processes.etcd_certificate import EtcdCertificate
from pinfold.processes.probe import find_free_port
from pinfold.settings.sources import ConfigError

UNTIL_EOF: Final = ("sh", "-c", 'exec 3<&0; (trap "" HUP; read _ <&3; kill -9 0) & exec "$@"', "sh")
"""A command prefix that runs a command, and kills its process group when stdin closes. The caller
must start it in a separate process group.
"""


def build_member_commands(
    data: Path, count: int, quota_bytes: int, certificate: EtcdCertificate | None = None
) -> dict[str, tuple[int, tuple[str, ...]]]:
    """Return the client port and command line of each etcd member, by name.

    The ports are saved in `data`, because etcd remembers its peers' addresses across restarts.
    Without a `certificate`, the members admit every user of this host.
    """
    program = shutil.which("etcd")
    file = data / "etcd-ports.json"
    if program is None:
        raise ConfigError(
            "etcd is not on PATH: install it with `apt install etcd-server` or `conda install -c "
            "conda-forge etcd`"
        )
    if not file.exists():
        file.write_text(
            json.dumps(
                {f"etcd{n + 1}": (find_free_port(), find_free_port()) for n in range(count)}
            ),
            encoding="utf-8",
        )
    ports = json.loads(file.read_text(encoding="utf-8"))
    url = ("https://127.0.0.1:{}" if certificate else "http://127.0.0.1:{}").format
    cluster = ",".join(f"{name}={url(peer_port)}" for name, (_, peer_port) in ports.items())
    return {
        name: (
            client_port,
            (
                program,
                f"--name={name}",
                f"--data-dir={data / name}",
                f"--initial-cluster={cluster}",
                f"--listen-client-urls={url(client_port)}",
                f"--advertise-client-urls={url(client_port)}",
                f"--listen-peer-urls={url(peer_port)}",
                f"--initial-advertise-peer-urls={url(peer_port)}",
                f"--quota-backend-bytes={quota_bytes}",
                "--snapshot-count=5000",
                "--pre-vote",
                "--logger=zap",
                "--log-level=warn",
                *(_list_tls_flags(certificate) if certificate else ()),
            ),
        )
        for name, (client_port, peer_port) in ports.items()
    }


def _list_tls_flags(certificate: EtcdCertificate) -> list[str]:
    """Return the flags that require the certificate on the client port and on the peer port."""
    options = (
        f"cert-file={certificate.cert_file}",
        f"key-file={certificate.key_file}",
        f"trusted-ca-file={certificate.cert_file}",
        "client-cert-auth",
    )
    return [f"--{port}{option}" for port in ("", "peer-") for option in options]
