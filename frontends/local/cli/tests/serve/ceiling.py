"""Sends the requests that an untrusted file could make a client send."""

import io
import os

import docker

client = docker.from_env(timeout=300)
work = os.getcwd()


def assert_fails(status, call, *args, **options):
    try:
        call(*args, **options)
    except docker.errors.APIError as error:
        assert error.status_code == status, error
    else:
        raise AssertionError(f"accepted: {args} {options}")


def create(**options):
    return client.containers.create("app", "sleep 600", **options)


assert os.stat(os.environ["DOCKER_HOST"].removeprefix("unix://")).st_mode & 0o777 == 0o600

for path in ["private", "rw/link", "rw/../private", "ro", "rwx", ".", "../.local/share/nova/serve"]:
    assert_fails(403, create, volumes=[f"{work}/{path}:/x"])
assert_fails(400, create, volumes=[f"{work}/ro/new:/x:ro"])
assert not os.path.exists("rwx") and not os.listdir("ro")
assert_fails(400, client.volumes.create, "bind", driver_opts={"type": "none", "o": "bind", "device": "/"})

assert_fails(400, create, labels={"nova.allow": "other.example.com"})
assert_fails(400, create, labels={"nova.allow": "api.example.com"})
assert_fails(403, create, labels={"nova.isolation": "microvm", "nova.nested": "true"})
assert_fails(403, create, ports={80: ("11.0.0.1", 8080)})
assert_fails(400, create, privileged=True)
assert_fails(403, client.images.build, fileobj=io.BytesIO(b"FROM app"))

# The user's own workloads, volumes, images and files are invisible.
assert client.containers.list(all=True) == [] and client.volumes.list() == []
assert [image.tags for image in client.images.list()] == [["app:latest"]]
assert_fails(404, client.containers.get, "mine")
assert_fails(404, create, volumes_from=["mine"])
for name in ["./image.tar", f"docker-archive:{work}/image.tar", "127.0.0.1:5000/public/tool:1"]:
    assert_fails(404, client.containers.create, name, "true")
assert_fails(400, client.api.pull, f"oci:{work}/registry/layout")
assert_fails(403, client.images.pull, "127.0.0.1:5000/private/tool")
assert_fails(409, client.images.remove, "app")
client.images.pull("127.0.0.1:5000/public/tool:1")

box = create(
    name="box",
    environment=["NOVA_HOME", "API_KEY"],
    volumes=["data:/data", f"{work}/rw:/rw", "/mnt/user/.local:/local:ro"],
    ports={80: None},
)
box.start()
box.reload()
assert box.ports["80/tcp"][0]["HostIp"] == "127.0.0.1"
assert_fails(501, box.pause)

script = """
    curl -s -H "authorization: $API_KEY" https://api.example.com/v1/x
    curl -sf https://other.example.com/ || echo denied
    echo $API_KEY $NOVA_HOME $(ls /data) $(find /local -name '*.sock' 2> /dev/null)
"""
output = box.exec_run(["sh", "-c", script], environment=["NOVA_HOME"]).output
assert output == b"ok\ndenied\nnova_credential_api-key\n", output

# A symlink replaces a mount's source between the check and the start.
victim = create(volumes=[f"{work}/rw/sub:/x"])
assert box.exec_run(["sh", "-c", "rmdir /rw/sub && ln -s ../private /rw/sub"]).exit_code == 0
assert_fails(500, victim.start)

client.networks.create("inner", internal=True)
assert_fails(400, create, network="inner", links={"box": "box"})
for options in [{"labels": {"nova.allow": ""}}, {"network": "none"}, {"network": "inner"}]:
    script = "curl -sf http://api.example.com/ || echo denied $API_KEY"
    assert client.containers.run("app", ["sh", "-c", script], **options) == b"denied\n"

assert_fails(403, create)
