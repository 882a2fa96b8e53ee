"""Starts a web server and its client on one network."""

import os
import urllib.request

os.environ["TESTCONTAINERS_RYUK_DISABLED"] = "true"

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import LogMessageWaitStrategy

with Network() as network:
    server = DockerContainer("app").with_network(network).with_network_aliases("web").with_exposed_ports(80)
    server.with_command("sh -c 'echo hi > /tmp/index.html; httpd -h /tmp; echo ready; sleep 600'")
    client = DockerContainer("app").with_network(network).with_command("sleep 600")

    with server.waiting_for(LogMessageWaitStrategy("ready")), client:
        url = f"http://{server.get_container_host_ip()}:{server.get_exposed_port(80)}/"
        assert urllib.request.urlopen(url).read() == b"hi\n"

        assert client.exec("wget -qO- http://web/") == (0, b"hi\n")
        assert client.exec("wget -qO- http://api.example.com/") == (0, b"ok\n")
        assert client.exec("wget -qO- http://other.example.com/").exit_code == 1
