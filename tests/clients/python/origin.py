"""aiohttp origin server for tests/interop. Mirrors ../go/origin.go."""

import argparse
import gzip
import hashlib
import json
import ssl
from urllib.parse import unquote_to_bytes

from aiohttp import web

parser = argparse.ArgumentParser()
parser.add_argument("--port", type=int)
parser.add_argument("--cert")
parser.add_argument("--key")
arguments = parser.parse_args()


def content(size):
    return (bytes(range(251)) * (size // 251 + 1))[:size]


async def send_bytes(request):
    size, end = int(request.match_info["size"]), request.match_info["end"]
    body = content(size)
    if end in ("plain", "length"):
        return web.Response(body=body)
    response = web.StreamResponse()
    if end == "close":
        response.force_close()
    else:
        response.enable_chunked_encoding()
    await response.prepare(request)
    for part in (body[: size // 2], body[size // 2 :]):
        await response.write(part)
    await response.write_eof()
    return response


async def status(request):
    code = int(request.match_info["code"])
    return web.Response(status=code, reason=f"Status no. {code}", headers={"X-Kept": "1"})


async def fields(_):
    response = web.Response(text="fields")
    for i in range(60):
        response.headers.add("Set-Cookie", f"c{i}={'v' * i}; Path=/; HttpOnly")
    response.headers["X-Name"] = "José Müller"
    response.headers["X-Empty"] = ""
    response.headers["X-Long"] = "long " * 1000 + "end"
    response.headers.add("X-Twice", "one")
    response.headers.add("X-Twice", "two, three")
    response.headers["Server"] = "origin/1.0 (test)"
    return response


async def moved(_):
    raise web.HTTPFound("/seen?again")


async def send_gzip(_):
    return web.Response(body=gzip.compress(content(100_000), mtime=0), headers={"Content-Encoding": "gzip"})


async def describe_request(request):
    digest, length = hashlib.sha256(), 0
    async for part in request.content.iter_any():
        digest.update(part)
        length += len(part)
    path, _, query = request.raw_path.partition("?")
    raw = [[name.decode("latin-1"), value.decode("latin-1")] for name, value in request.raw_headers]
    summary = {
        "method": request.method,
        "path": unquote_to_bytes(path).decode("latin-1"),
        "query": query,
        "fields": raw,
        "length": length,
        "sum": digest.hexdigest(),
    }
    response = web.json_response(summary)
    response.headers["Content-Type"] = "application/json"
    return response


accepted_sums = []


async def accept(request):
    """Responds to a POST before it reads the body, and to a GET with the checksums of those bodies."""
    if request.method == "GET":
        return web.Response(body=json.dumps(accepted_sums).encode(), content_type="application/json")
    response = web.Response(status=202, text="accepted")
    await response.prepare(request)
    await response.write_eof()
    accepted_sums.append(hashlib.sha256(await request.read()).hexdigest())
    return response


app = web.Application(client_max_size=0)
app.router.add_route("*", "/bytes/{size}/{end}", send_bytes)
app.router.add_route("*", "/status/{code}", status)
app.router.add_route("*", "/fields", fields)
app.router.add_route("*", "/moved", moved)
app.router.add_route("*", "/accept", accept)
app.router.add_route("*", "/gzip", send_gzip)
app.router.add_route("*", "/seen{rest:.*}", describe_request)
context = None
if arguments.cert:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(arguments.cert, arguments.key)
web.run_app(app, host="127.0.0.1", port=arguments.port, ssl_context=context, print=None, access_log=None)
