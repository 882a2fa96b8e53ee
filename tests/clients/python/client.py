"""Test client using http.client and urllib. Prints one JSON line per call."""

import argparse
import concurrent.futures
import http.client
import json
import socket
import ssl
import urllib.error
import urllib.parse
import urllib.request

# Generous enough to expire only if a call hangs.
TIMEOUT = 20
BODY = bytes(i % 251 for i in range(1 << 20))


def main():
    parser = argparse.ArgumentParser()
    for name in ("url", "connect", "ca", "cert", "key", "protocol"):
        parser.add_argument(f"--{name}")
    args = parser.parse_args()
    resolve_to(args.connect)
    base = urllib.parse.urlsplit(args.url)
    context = tls_context(args) if base.scheme == "https" else None
    connection = connect(base, context)
    call("get", get, connection)
    call("echo", echo, connection)
    call("head", plain, connection, "HEAD", "/v1/orders/42")
    call("none", plain, connection, "GET", "/v1/orders/none")
    call("denied", plain, connection, "DELETE", "/v1/orders/42")
    call("reuse", reuse, connection)
    call("together", send_concurrently, base, context)
    call("urllib", through_urllib, args.url, context)
    call("denied_upload", denied_upload, connection)


def resolve_to(address):
    """Makes every host name resolve to `address`."""
    getaddrinfo = socket.getaddrinfo
    socket.getaddrinfo = lambda host, *args, **kwargs: getaddrinfo(address, *args, **kwargs)


def tls_context(args):
    context = ssl.create_default_context(cafile=args.ca)
    # The default from Python 3.13 on.
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["http/1.1"])
    if args.cert:
        context.load_cert_chain(args.cert, args.key)
    return context


def connect(base, context):
    if context is None:
        return http.client.HTTPConnection(base.hostname, base.port, timeout=TIMEOUT)
    return http.client.HTTPSConnection(base.hostname, base.port, timeout=TIMEOUT, context=context)


def call(name, run, *arguments):
    try:
        fields = run(*arguments)
    except Exception as error:
        fields = {"error": repr(error)}
    print(json.dumps({"call": name, **fields}), flush=True)


def response_fields(response, body):
    return {
        "status": response.status,
        "protocol": {10: "HTTP/1.0", 11: "HTTP/1.1"}[response.version],
        "length": len(body),
        "content_length": response.headers.get("Content-Length", ""),
        "type": response.headers.get("Content-Type", ""),
        "decision_id": response.headers.get("X-Nova-Decision-Id", ""),
    }


def get(connection):
    connection.request("GET", "/v1/orders/42?color=blue&color=%20red")
    response = connection.getresponse()
    body = response.read()
    return {**response_fields(response, body), "body": body.decode()}


def chunks():
    for start in range(0, len(BODY), 40_000):
        yield BODY[start : start + 40_000]


def echo(connection):
    connection.request("POST", "/v1/orders/echo", body=chunks(), headers={"TE": "trailers"}, encode_chunked=True)
    response = connection.getresponse()
    body = response.read()
    return {**response_fields(response, body), "same": body == BODY}


def plain(connection, method, path):
    connection.request(method, path)
    response = connection.getresponse()
    body = response.read()
    problem = json.loads(body)["status"] if response.status == 403 else 0
    return {**response_fields(response, body), "problem_status": problem}


def reuse(connection):
    return {"statuses": [plain(connection, "GET", f"/v1/orders/{i}")["status"] for i in range(20)]}


def send_concurrently(base, context):
    """The app responds only after it has received all of these requests."""

    def send_one(_):
        connection = connect(base, context)
        status = plain(connection, "GET", "/v1/orders/together")["status"]
        connection.close()
        return status

    with concurrent.futures.ThreadPoolExecutor(8) as threads:
        return {"statuses": list(threads.map(send_one, range(8)))}


def through_urllib(url, context):
    """urllib raises an exception with a readable body for an error status."""
    with urllib.request.urlopen(f"{url}/v1/orders/7", timeout=TIMEOUT, context=context) as response:
        allowed_status = response.status
        response.read()
    try:
        urllib.request.urlopen(f"{url}/v2", timeout=TIMEOUT, context=context)
    except urllib.error.HTTPError as error:
        with error:
            return {"statuses": [allowed_status, error.code], "problem_status": json.load(error)["status"]}
    return {"error": "request was not denied"}


def denied_upload(connection):
    """The server may respond and close the connection during the upload."""
    try:
        connection.request("POST", "/v2/upload", body=chunks(), encode_chunked=True)
    except (BrokenPipeError, ConnectionResetError):
        pass
    response = connection.getresponse()
    body = response.read()
    return {**response_fields(response, body), "problem_status": json.loads(body)["status"]}


main()
