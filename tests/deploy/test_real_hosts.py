"""A site on hosts with other users, mounts and networks, in namespaces."""

import json
import shutil

import pytest

from tests.deploy.containers import await_ready
from tests.deploy.test_containers import network  # noqa: F401
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
ENGINE_USER = 2000
SIZES = "--nodes=n1,n2", "--tenants=chat", "--dram=8MiB", "--ssd=0"
CONFIG = "pinfold", "--config=/site/pinfold.toml", "--timeout=20s"


def diagnose(host, *flags, **options):
    process = host.start(*flags, "doctor", "--json", **options)
    findings = json.loads(process.communicate(timeout=120)[0])["findings"]
    return {each["what"]: f"{each['verdict']} {each['sentence']}" for each in findings}


def test_doctor_prints_the_data_path_of_another_user(network):  # noqa: F811
    host = network.add("host")
    host.run("pinfold", "site", "/site", "--endpoints=main=127.0.0.1:7400", *SIZES)
    config = "pinfold", "--config=/tmp/../site/pinfold.toml"
    await_ready(host.start(*CONFIG, "directory"), host.start(*config, "node", "--name=n1"))
    for name in ("cells", "client-chat.key"):
        host.copy_in(host.locate(f"/site/{name}"), f"/{name}", ENGINE_USER)
    engine = "pinfold", "--endpoints=@/cells", "--key=/client-chat.key", "--timeout=20s"

    def find_data_path():
        return diagnose(host, *engine, user=ENGINE_USER).get("data path", "")

    shared = "ok a node runs on this host, and loads from it use shared memory"
    wait_until(lambda: find_data_path() == shared, "the engine gets shared memory")
    shutil.rmtree(host.locate("/site/sockets"))
    wait_until(lambda: find_data_path() == shared, "the node listens again")
    host.locate("/site").chmod(0o700)
    wait_until(lambda: find_data_path().startswith("fail cannot open '/site/sockets/"), "a failure")


def test_ports_work_on_an_ipv6_only_host(network):  # noqa: F811
    host = network.add("host")
    host.configure("ip", "-4", "address", "flush", "dev", "eth0")
    host.configure("ip", "address", "add", "fd00::1/64", "dev", "eth0", "nodad")
    host.write("/etc/hosts", "fd00::1 host\n")
    host.run("pinfold", "site", "/site", "--endpoints=main=host:7400", *SIZES)
    directory = host.start(*CONFIG, "directory", "--bind=:7400", "--metrics=:9400")
    first = host.start(*CONFIG, "node", "--name=n1", "--bind=:7401", "--metrics=:9401")
    flags = "--bind=:7411", "--advertise=host:7411", "--set=node.stream_port=7412"
    second = host.start(*CONFIG, "node", "--name=n2", *flags)
    await_ready(directory, first, second)
    script = "for port; do : </dev/tcp/fd00::1/$port; done"
    host.run("bash", "-ec", script, "-", "7400", "9400", "7401", "7402", "9401", "7411", "7412")
    host.run(*CONFIG, "status", "--check")
