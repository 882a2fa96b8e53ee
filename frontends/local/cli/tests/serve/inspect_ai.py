"""Runs an evaluation whose samples each have a sandbox."""

import pathlib

import inspect_ai
from inspect_ai.dataset import Sample
from inspect_ai.solver import solver
from inspect_ai.util import sandbox


@solver
def use_sandbox():
    async def solve(state, _generate):
        box = sandbox()
        await box.write_file("/tmp/fetch.sh", 'wget -qO /tmp/page "http://$1/"')

        assert not (await box.exec(["sh", "/tmp/fetch.sh", "other.example.com"])).success
        assert (await box.exec(["sh", "/tmp/fetch.sh", "api.example.com"])).success
        assert await box.read_file("/tmp/page") == "ok\n"
        return state

    return solve


pathlib.Path("compose.yaml").write_text("services: {default: {image: app, command: sleep 600, init: true}}")
task = inspect_ai.Task([Sample("a"), Sample("b")], solver=use_sandbox(), sandbox="docker")

[log] = inspect_ai.eval(task, model="mockllm/model", display="none")
assert log.status == "success", log.error.traceback
