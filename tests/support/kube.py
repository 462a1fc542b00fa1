"""A Kubernetes control plane on loopback: etcd, the API server and controllers. No kubelet."""

import json
import os
import shutil
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from pinfold.processes.probe import find_free_port
from tests.support.certificates import issue_certificate
from tests.support.etcd_server import EtcdServer
from tests.support.waiting import wait_until


def needs_programs(*names):
    missing = [name for name in names if not shutil.which(name)]
    reason = f"needs {', '.join(missing)} on PATH: see CONTRIBUTING.md"
    return pytest.mark.skipif(bool(missing), reason=reason)


@contextmanager
def run_control_plane(folder):
    """Yield a function that runs `kubectl` or `helm` against a new control plane."""
    port = find_free_port()
    tls = folder / "tls"
    config = folder / "kubeconfig"
    issue_certificate(folder / "ca", tls)
    (folder / "tokens").write_text("test,admin,1,system:masters\n")
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": f"{tls}/ca.crt"}
    config.touch(0o600)
    config.write_text(
        json.dumps(
            {
                "clusters": [{"name": "test", "cluster": cluster}],
                "users": [{"name": "test", "user": {"token": "test"}}],
                "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                "current-context": "test",
            }
        )
    )
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "KUBECONFIG": str(config)}

    def run(*command, objects=None, check=True):
        done = subprocess.run(
            command,
            input=objects and json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}),
            env=environment,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert not check or done.returncode == 0, done.stderr
        return done

    with EtcdServer(folder) as etcd, (folder / "log").open("w") as log, ExitStack() as stack:

        def start(*command):
            process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        server = start(
            "kube-apiserver",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={port}",
            f"--etcd-servers={etcd.urls[0]}",
            "--endpoint-reconciler-type=none",
            f"--tls-cert-file={tls}/tls.crt",
            f"--tls-private-key-file={tls}/tls.key",
            f"--token-auth-file={folder}/tokens",
            "--authorization-mode=RBAC",
            f"--service-account-key-file={tls}/tls.crt",
            f"--service-account-signing-key-file={tls}/tls.key",
            "--service-account-issuer=https://localhost",
            "--disable-admission-plugins=TaintNodesByCondition",
        )

        def is_ready():
            assert server.poll() is None, (folder / "log").read_text()[-2_000:]
            return run("kubectl", "get", "--raw=/readyz", check=False).returncode == 0

        wait_until(is_ready, "the API server is ready", 120)
        start(
            "kube-controller-manager",
            f"--kubeconfig={config}",
            "--secure-port=0",
            "--leader-elect=false",
            "--controllers=statefulset,daemonset,serviceaccount",
        )
        yield run
