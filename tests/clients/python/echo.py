"""gRPC echo server and client for tests/interop. Mirrors ../go/echo.go."""

import argparse
import asyncio
import hashlib
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import grpc

SIZE_LIMITS = [("grpc.max_receive_message_length", 1 << 30), ("grpc.max_send_message_length", 1 << 30)]


def content(size):
    return (bytes(range(251)) * (size // 251 + 1))[:size]


def read(path):
    with open(path, "rb") as file:
        return file.read()


class Echo(grpc.GenericRpcHandler):
    """Uses raw byte messages, so that no generated code is needed."""

    def service(self, details):
        fails = details.method.endswith("/Fail")

        def handle(messages, context):
            is_echoed = lambda name: name.startswith("x-") and not name.startswith("x-forwarded")
            echoed = [(name, value) for name, value in context.invocation_metadata() if is_echoed(name)]
            context.set_trailing_metadata(echoed)
            if not fails:
                context.send_initial_metadata(echoed)
            for message in messages:
                if fails:
                    code = next(code for code in grpc.StatusCode if code.value[0] == int(message))
                    context.abort(code, 'call failed: 100 % "sûr"\n\tsecond line')
                yield message

        return grpc.stream_stream_rpc_method_handler(handle)


def serve(port, cert, key):
    server = grpc.server(ThreadPoolExecutor(250), handlers=[Echo()], options=SIZE_LIMITS + [("grpc.so_reuseport", 0)])
    if cert:
        server.add_secure_port(f"127.0.0.1:{port}", grpc.ssl_server_credentials([(read(key), read(cert))]))
    else:
        server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    server.wait_for_termination()


def dial(task, api=grpc):
    base = urlsplit(task["base"])
    options = SIZE_LIMITS + [("grpc.default_authority", base.netloc), ("grpc.enable_http_proxy", int(bool(task["proxy"])))]
    address = f"ipv4:{task['connect']}:{base.port}" if task["connect"] else f"dns:///{base.netloc}"
    if task["proxy"]:
        os.environ["grpc_proxy"] = task["proxy"]
    if base.scheme == "http":
        return api.insecure_channel(address, options)
    identity = (read(task["key"]), read(task["cert"])) if task["cert"] else (None, None)
    trust = grpc.ssl_channel_credentials(read(task["ca"]), *identity)
    return api.secure_channel(address, trust, options + [("grpc.ssl_target_name_override", base.hostname)])


print_lock = threading.Lock()


def run_call(channel, name, method, times, message):
    metadata = [("x-text", "a, b"), ("x-text", "c"), ("x-some-bin", b"\x00\xff\x01")]
    digest, length = hashlib.sha256(), 0
    call = channel.stream_stream(f"/test.Echo/{method}")(iter([message] * times), metadata=metadata, timeout=60)
    try:
        for response in call:
            digest.update(response)
            length += len(response)
    except grpc.RpcError:
        pass  # The status is read from the call below.
    text = lambda value: value.decode("latin-1") if isinstance(value, bytes) else value
    custom_fields = lambda fields: [[name, text(value)] for name, value in fields or [] if name.startswith("x-")]
    result = {
        "call": name,
        "grpc-status": call.code().value[0],
        "message": call.details(),
        "length": length,
        "sum": digest.hexdigest(),
        "fields": custom_fields(call.initial_metadata()),
        "trailers": custom_fields(call.trailing_metadata()),
    }
    with print_lock:
        print(json.dumps(result), flush=True)


def call_all(task):
    channel = dial(task)
    for size in (0, 1, 4096, 65_535, 3_000_000):
        run_call(channel, f"{size} bytes", "Echo", 1, content(size))
    run_call(channel, "300 messages", "Echo", 300, content(5000))
    run_call(channel, "no message", "Echo", 0, b"")
    for code in (1, 3, 5, 7, 13, 14, 16):
        run_call(channel, f"status {code}", "Fail", 1, str(code).encode())
    with ThreadPoolExecutor(200) as pool:
        for _ in range(200):
            pool.submit(run_call, channel, "200 at once", "Echo", 2, content(5000))


async def apply_pressure(task):
    """Mirrors ../go/pressure.go."""
    channel = dial(task, grpc.aio)
    kept = []

    def open_stream(method, timeout=60):
        kept.append(channel.stream_stream(f"/test.Echo/{method}")(timeout=timeout))
        return kept[-1]

    async def hold_streams():
        await asyncio.gather(*(open_stream("Hold").read() for _ in range(400)))

    async def stall_streams(method):
        sent, before = 0, -1

        async def send(stream):
            nonlocal sent
            while True:
                await stream.write(bytes(32 << 10))
                sent += 1

        senders = [asyncio.create_task(send(open_stream(method))) for _ in range(12)]
        kept.append(senders)
        while before != sent:
            before = sent
            await asyncio.sleep(0.5)
        assert not any(sender.done() for sender in senders), "a stalled stream has ended"

    async def miss_deadlines():
        for _ in range(5):
            codes = set(await asyncio.gather(*(open_stream("Echo", 0.3).code() for _ in range(300))))
            # The server may see the deadline first, and cancel the stream.
            assert codes <= {grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED}, codes

    bystander = open_stream("Echo")
    for name, step in [
        ("open streams", hold_streams),
        ("stalled uploads", lambda: stall_streams("Hold")),
        ("stalled downloads", lambda: stall_streams("Echo")),
        ("missed deadlines", miss_deadlines),
    ]:
        await step()
        await bystander.write(content(2 << 20))
        assert await bystander.read() == content(2 << 20)
        print(json.dumps({"call": name}), flush=True)

    # grpcio 1.51 hangs when it exits with stalled streams.
    os._exit(0)


parser = argparse.ArgumentParser()
parser.add_argument("--port")
parser.add_argument("--cert")
parser.add_argument("--key")
parser.add_argument("--task")
parser.add_argument("--pressure", action="store_true")
arguments = parser.parse_args()
if arguments.pressure:
    asyncio.run(apply_pressure(json.loads(read(arguments.task))))
elif arguments.task:
    call_all(json.loads(read(arguments.task)))
else:
    serve(arguments.port, arguments.cert, arguments.key)
