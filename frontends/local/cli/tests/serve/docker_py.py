"""Follows one container from its creation to its removal."""

import io
import socket
import tarfile
import time

import docker
from docker.utils.socket import frames_iter

client = docker.from_env(timeout=300)
api = client.api
assert tuple(map(int, client.version()["Version"].split("."))) >= (24, 0, 6)

events = client.events(decode=True, filters={"label": "job=1"})
created = api.create_container(
    "app",
    ["sh", "-c", "cat /tmp/upload -; exit 3"],
    name="sweb.eval.a__b",
    labels={"job": "1"},
    stdin_open=True,
    host_config=api.create_host_config(
        init=True, mem_limit=0, cap_add=["SYS_ADMIN"], ulimits=[{"Name": "nofile", "Soft": 99, "Hard": 99}]
    ),
)
assert "SYS_ADMIN" in created["Warnings"][0], created
box = client.containers.get("sweb.eval.a__b")
assert box.status == "created"

# An upload precedes the start, and has an owner that a rootless container lacks.
archive = io.BytesIO()
with tarfile.open(fileobj=archive, mode="w") as tar:
    member = tarfile.TarInfo("upload")
    member.size = 6
    member.uid = 1_000_000
    tar.addfile(member, io.BytesIO(b"first\n"))
box.put_archive("/tmp", archive.getvalue())

# This returns with the headers.
waiting = api.post(f"{api.base_url}/containers/{box.id}/wait?condition=next-exit", stream=True)
attached = box.attach_socket(params={"stdin": 1, "stdout": 1, "stream": 1})
box.start()

assert box.exec_run("wget -qO- http://api.example.com/") == (0, b"ok\n")
assert box.exec_run("wget -qO- http://other.example.com/").exit_code == 1
assert box.exec_run(["sh", "-c", "ulimit -n; echo b >&2; exit 4"], demux=True) == (4, (b"99\n", b"b\n"))
assert box.exec_run("missing").exit_code == 127

# SWE-bench kills a command by this PID.
sleeper = api.exec_create(box.id, ["sh", "-c", "echo $$; exec sleep 600"])
output = api.exec_start(sleeper, stream=True)
pid = int(next(output))
assert api.exec_inspect(sleeper)["Pid"] == pid
box.exec_run(["kill", str(pid)])
assert list(output) == [] and api.exec_inspect(sleeper)["ExitCode"] == 143

terminal = api.exec_create(box.id, ["sh", "-c", 'until [ "$(stty size)" = "30 90" ]; do sleep 0.1; done'], tty=True)
output = api.exec_start(terminal, tty=True, stream=True)
api.exec_resize(terminal, 30, 90)
list(output)

# However late a client reads the headers, no output comes with them.
with socket.socket(socket.AF_UNIX) as late:
    late.connect(api.get_adapter(api.base_url).socket_path)
    exec_id = api.exec_create(box.id, "echo hi")["Id"]
    late.sendall(f"POST /exec/{exec_id}/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n".encode())
    time.sleep(0.3)
    assert late.recv(4096).endswith(b"\r\n\r\n")
    assert late.recv(4096).endswith(b"hi\n")

chunks, stat = box.get_archive("/tmp/upload")
assert stat["size"] == 6
assert tarfile.open(fileobj=io.BytesIO(b"".join(chunks))).extractfile("upload").read() == b"first\n"

attached._sock.sendall(b"second\n")
attached._sock.shutdown(socket.SHUT_WR)
assert b"".join(data for _, data in frames_iter(attached, tty=False)) == b"first\nsecond\n"
assert waiting.json()["StatusCode"] == 3
assert box.logs(tail=1) == b"second\n"

box.remove()
assert [next(events)["Action"] for _ in range(4)] == ["create", "start", "die", "destroy"]
assert client.containers.run("app", "echo hi", remove=True) == b"hi\n"
