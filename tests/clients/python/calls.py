"""Runs a tests/transparency task file with requests or httpx and prints one JSON line per call."""

import argparse
import hashlib
import json
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

parser = argparse.ArgumentParser()
parser.add_argument("library", choices=["requests", "httpx"])
parser.add_argument("--task")
arguments = parser.parse_args()
with open(arguments.task, encoding="utf-8") as file:
    task = json.load(file)

if task["connect"]:
    resolve = socket.getaddrinfo
    socket.getaddrinfo = lambda host, *args, **options: resolve(task["connect"], *args, **options)


def load_body(call):
    """Returns None, bytes for a sized body, or an iterator for a chunked one."""
    if not call["body"]:
        return None
    with open(call["body"], "rb") as file:
        data = file.read()
    # Some clients would send an empty chunk as the end of the body.
    return data if call["sized"] else iter([chunk for chunk in (data[:1], data[1:]) if chunk])


def summarize(version, status, reason, fields, body):
    fields = [[name.decode("latin-1"), value.decode("latin-1")] for name, value in fields]
    is_json = any(name.lower() == "content-type" and value == "application/json" for name, value in fields)
    return {
        "version": version,
        "status": status,
        "reason": reason,
        "fields": fields,
        "length": len(body),
        "sum": hashlib.sha256(body).hexdigest(),
        "text": body.decode() if is_json else None,
    }


def requests_sender():
    import requests
    from requests.adapters import HTTPAdapter

    session = requests.Session()
    session.trust_env = False
    session.mount("http://", HTTPAdapter(pool_maxsize=200))
    session.mount("https://", HTTPAdapter(pool_maxsize=200))
    session.proxies = {"http": task["proxy"], "https": task["proxy"]} if task["proxy"] else {}
    session.verify = task["ca"]
    session.cert = (task["cert"], task["key"]) if task["cert"] else None

    def send(call):
        url, headers = task["base"] + call["target"], dict(call["fields"])
        options = {"data": load_body(call), "headers": headers, "stream": True, "allow_redirects": False, "timeout": 60}
        response = session.request(call["method"], url, **options)
        body = response.raw.read(decode_content=False)
        raw = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in response.raw.headers.items()]
        return summarize(1, response.status_code, response.reason, raw, body)

    return send


def httpx_sender():
    import httpx

    context = ssl.create_default_context(cafile=task["ca"])
    if task["cert"]:
        context.load_cert_chain(task["cert"], task["key"])
    options = {"http1": not task["http2"], "http2": task["http2"], "verify": context, "trust_env": False, "timeout": 60}
    limits = httpx.Limits(max_connections=None)
    client = httpx.Client(proxies=task["proxy"] or None, limits=limits, **options)

    def send(call):
        url, content = task["base"] + call["target"], load_body(call)
        with client.stream(call["method"], url, headers=call["fields"], content=content) as response:
            body = b"".join(response.iter_raw())
        version = 2 if response.http_version == "HTTP/2" else 1
        return summarize(version, response.status_code, response.reason_phrase, response.headers.raw, body)

    return send


send = requests_sender() if arguments.library == "requests" else httpx_sender()


def run_call(call):
    try:
        return {"call": call["name"], **send(call)}
    except Exception as error:  # Any exception is part of the observed result.
        return {"call": call["name"], "error": repr(error)}


for call in task["calls"]:
    # httpx corrupts an HTTP/2 connection that is shared between threads, even without a proxy.
    with ThreadPoolExecutor(1 if task["http2"] else call["times"]) as pool:
        for result in pool.map(run_call, [call] * call["times"]):
            print(json.dumps(result))
