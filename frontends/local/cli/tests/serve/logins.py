"""Pulls from a registry that needs a login, which the server may use only below team/."""

import json
import pathlib

import docker

client = docker.from_env()
login = {"username": "alice", "password": "hunter2"}


def can_pull(name, credentials):
    try:
        return bool(client.images.pull(f"127.0.0.1:5000/{name}", auth_config=credentials))
    except docker.errors.ImageNotFound:
        return False


assert not can_pull("team/app", {})
assert can_pull("team/app", login)
assert not can_pull("other/app", login)

config = pathlib.Path.home() / ".docker/config.json"
config.parent.mkdir()
config.write_text(json.dumps({"auths": {"127.0.0.1:5000": {"auth": "YWxpY2U6aHVudGVyMg=="}}}))
assert can_pull("team/app", {})
assert not can_pull("other/app", {})
