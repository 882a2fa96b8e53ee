"""Runs requests calls configured by the environment and prints one JSON line per call."""

import concurrent.futures
import json
import sys

import requests

TIMEOUT = 60


def main():
    with requests.Session() as session:
        for call in json.loads(sys.argv[1]):
            print(json.dumps(outcome(session, call)), flush=True)


def outcome(session, call):
    try:
        return {"status": run(session, **call)}
    except requests.RequestException as error:
        return {"error": str(error)}


def run(session, action, url, proxy=None):
    if proxy is not None:
        response = requests.get(url, proxies={"http": proxy, "https": proxy}, timeout=TIMEOUT)
        return response.status_code
    if action == "post":
        return session.post(url, data=chunks(), timeout=TIMEOUT).status_code
    get = lambda _: session.get(url, timeout=TIMEOUT).status_code
    if action == "concurrent":
        with concurrent.futures.ThreadPoolExecutor(8) as threads:
            return list(threads.map(get, range(20)))
    return get(0)


def chunks():
    """Yields a body of unknown length, which forces chunked encoding."""
    for _ in range(25):
        yield bytes(40_000)


main()
