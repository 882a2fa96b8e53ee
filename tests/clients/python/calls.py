"""Runs a tests/interop task file with one of Python's HTTP libraries and prints one JSON line per call.

Third-party libraries are imported on demand, because each takes a while to load.
"""

import argparse
import asyncio
import contextlib
import hashlib
import http.client
import json
import socket
import ssl
import urllib.error
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor

TIMEOUT = 60


class Client:
    """A blocking client, which uses threads for concurrent calls."""

    def __init__(self, task):
        self.task = task

    def run(self):
        for call in self.task["calls"]:
            # httpx corrupts an HTTP/2 connection that is shared between threads, even without a proxy.
            with ThreadPoolExecutor(1 if self.task["http2"] else call["times"]) as pool:
                futures = [pool.submit(self.send, call) for _ in range(call["times"])]
            report(call, [future.exception() or future.result() for future in futures])

    def url(self, call):
        target = call["target"]
        return self.task["base"] + target if target.startswith("/") else target

    def tls_context(self):
        context = ssl.create_default_context(cafile=self.task["ca"])
        context.set_alpn_protocols(["http/1.1"])
        if self.task["cert"]:
            context.load_cert_chain(self.task["cert"], self.task["key"])
            # The server presents an SVID, which must pass the default checks of Python 3.13.
            context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context


class HttpClient(Client):
    """http.client over TLS. Sequential calls share one connection."""

    def __init__(self, task):
        super().__init__(task)
        self.connection = self.connect()

    def connect(self):
        authority = urllib.parse.urlsplit(self.task["base"]).netloc
        return http.client.HTTPSConnection(authority, timeout=TIMEOUT, context=self.tls_context())

    def send(self, call):
        connection = self.connection if call["times"] == 1 else self.connect()
        # The server may respond and close the connection during an upload.
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            connection.request(call["method"], call["target"], load_body(call), dict(call["fields"]))
        return read_response(connection.getresponse())


class Urllib(Client):
    def __init__(self, task):
        super().__init__(task)
        handlers = []
        if not task["from_env"]:
            handlers.append(urllib.request.ProxyHandler(proxies(task["proxy"])))
            handlers.append(urllib.request.HTTPSHandler(context=self.tls_context()))
        self.opener = urllib.request.build_opener(*handlers)

    def send(self, call):
        request = urllib.request.Request(self.url(call), load_body(call), dict(call["fields"]), method=call["method"])
        try:
            return read_response(self.opener.open(request, timeout=TIMEOUT))
        except urllib.error.HTTPError as error:
            return read_response(error.fp)


class Requests(Client):
    def __init__(self, task):
        import requests

        super().__init__(task)
        self.session = requests.Session()
        if not task["from_env"]:
            self.session.trust_env = False
            self.session.mount("http://", requests.adapters.HTTPAdapter(pool_maxsize=200))
            self.session.mount("https://", requests.adapters.HTTPAdapter(pool_maxsize=200))
            self.session.proxies = proxies(task["proxy"])
            self.session.verify = task["ca"]
            self.session.cert = (task["cert"], task["key"]) if task["cert"] else None

    def send(self, call):
        response = self.session.request(
            call["method"],
            self.url(call),
            data=load_body(call),
            headers=dict(call["fields"]),
            proxies=proxies(call["proxy"]),
            allow_redirects=self.task["from_env"],
            stream=True,
            timeout=TIMEOUT,
        )
        raw = response.raw
        return summarize(raw.version / 10, raw.status, raw.reason, raw.headers.items(), raw.read(decode_content=False))


class Httpx(Client):
    def __init__(self, task):
        super().__init__(task)
        self.client = self.build(task["proxy"])

    def build(self, proxy):
        import httpx

        options = {"http2": self.task["http2"], "proxies": proxy or None, "timeout": TIMEOUT}
        if self.task["from_env"]:
            return httpx.Client(follow_redirects=True, **options)

        options["limits"] = httpx.Limits(max_connections=None)
        return httpx.Client(http1=not self.task["http2"], verify=self.tls_context(), trust_env=False, **options)

    def send(self, call):
        client = self.build(call["proxy"]) if call["proxy"] else self.client
        with client.stream(call["method"], self.url(call), headers=call["fields"], content=load_body(call)) as response:
            return summarize_httpx(response, b"".join(response.iter_raw()))


class AsyncClient(Client):
    """An asyncio client. These take their proxy and trusted roots only from the environment."""

    def run(self):
        asyncio.run(self.run_session())

    async def run_session(self):
        async with self.open_session() as session:
            for call in self.task["calls"]:
                pending = [self.send(session, call) for _ in range(call["times"])]
                report(call, await asyncio.gather(*pending, return_exceptions=True))


class AsyncHttpx(AsyncClient):
    def open_session(self):
        import httpx

        return httpx.AsyncClient(timeout=TIMEOUT)

    async def send(self, session, call):
        options = {"headers": call["fields"], "content": async_body(call)}
        response = await session.request(call["method"], self.url(call), **options)
        return summarize_httpx(response, response.content)


class Aiohttp(AsyncClient):
    options = {"trust_env": True}

    def open_session(self):
        import aiohttp

        return aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT), **self.options)

    async def send(self, session, call):
        url = self.url(call)
        if url.startswith(("ws:", "wss:")):
            return await self.chat(session, url)

        options = {"headers": call["fields"], "data": async_body(call), "proxy": call["proxy"] or None}
        async with session.request(call["method"], url, **options) as response:
            body = await response.read()
        return summarize(1.1, response.status, response.reason, decode_fields(response.raw_headers), body)

    async def chat(self, session, url):
        """Reads the server's greeting, then sends a message and reads its echo."""
        async with session.ws_connect(url) as websocket:
            greeting = await websocket.receive_str()
            await websocket.send_str("hello")
            return {"messages": [greeting, await websocket.receive_str()]}


class DefaultAiohttp(Aiohttp):
    options = {}


def proxies(proxy):
    return {"http": proxy, "https": proxy} if proxy else {}


def load_body(call):
    """Returns None, bytes for a sized body, or an iterator for a chunked one."""
    if not call["body"]:
        return None
    with open(call["body"], "rb") as file:
        data = file.read()
    # Some clients would send an empty chunk as the end of the body.
    return data if call["sized"] else iter([chunk for chunk in (data[:1], data[1:]) if chunk])


def async_body(call):
    """Like load_body, but a chunked body is an asynchronous iterator."""

    async def chunks():
        for chunk in load_body(call):
            yield chunk

    return load_body(call) if call["sized"] else chunks()


def read_response(response):
    """Summarizes an http.client response."""
    return summarize(response.version / 10, response.status, response.reason, response.getheaders(), response.read())


def summarize_httpx(response, body):
    version = 2 if response.http_version == "HTTP/2" else 1.1
    return summarize(version, response.status_code, response.reason_phrase, decode_fields(response.headers.raw), body)


def decode_fields(fields):
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in fields]


def summarize(version, status, reason, fields, body):
    fields = list(fields)
    is_json = any(name.lower() == "content-type" and value.endswith("json") for name, value in fields)
    return {
        "version": version,
        "status": status,
        "reason": reason,
        "fields": fields,
        "length": len(body),
        "sum": hashlib.sha256(body).hexdigest(),
        "text": body.decode() if is_json else None,
    }


def report(call, results):
    """Prints the results of a call. An exception is a result too."""
    for result in results:
        if isinstance(result, Exception):
            result = {"error": f"{type(result).__name__}: {result}"}
        print(json.dumps({"call": call["name"], **result}))


CLIENTS = {
    "http.client": HttpClient,
    "urllib": Urllib,
    "requests": Requests,
    "httpx": Httpx,
    "httpx-async": AsyncHttpx,
    "aiohttp": Aiohttp,
    "aiohttp-default": DefaultAiohttp,
}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("library", choices=CLIENTS)
    parser.add_argument("--task")
    arguments = parser.parse_args()
    with open(arguments.task, encoding="utf-8") as file:
        task = json.load(file)

    if task["connect"]:
        resolve = socket.getaddrinfo
        socket.getaddrinfo = lambda host, *args, **options: resolve(task["connect"], *args, **options)

    CLIENTS[arguments.library](task).run()


main()
