"""Sends requests through a proxy with urllib. Prints one JSON line per call."""

import argparse
import json
import ssl
import urllib.error
import urllib.request

TIMEOUT = 60


def main():
    parser = argparse.ArgumentParser()
    for name in ("url", "secure", "proxy", "ca"):
        parser.add_argument(f"--{name}")
    args = parser.parse_args()
    proxies = urllib.request.ProxyHandler({"http": f"http://{args.proxy}", "https": f"http://{args.proxy}"})
    context = ssl.create_default_context(cafile=args.ca)
    opener = urllib.request.build_opener(proxies, urllib.request.HTTPSHandler(context=context))
    call("get", opener, f"{args.url}/files/hello")
    call("secure", opener, f"{args.secure}/files/hello")
    call("denied", opener, f"{args.url}/secret")
    call("again", opener, f"{args.url}/files/hello")


def call(name, opener, url):
    try:
        with opener.open(url, timeout=TIMEOUT) as response:
            response.read()
            status = response.status
    except urllib.error.HTTPError as error:
        with error:
            status = json.load(error)["status"]
    print(json.dumps({"call": name, "status": status}), flush=True)


main()
