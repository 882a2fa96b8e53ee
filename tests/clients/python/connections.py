"""Holds many TCP connections at once.

connections.py serve             echoes on port 7000
connections.py hold HOST COUNT   prints how many connections worked at the same time, up to COUNT
"""

import resource
import selectors
import socket
import sys

PORT = 7000


def serve():
    listener = socket.create_server(("", PORT), backlog=4096)
    selector = selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ)
    print("listening", flush=True)

    while True:
        for key, _ in selector.select():
            if key.fileobj is listener:
                selector.register(listener.accept()[0], selectors.EVENT_READ)
            elif not echo(key.fileobj):
                selector.unregister(key.fileobj)
                key.fileobj.close()


def echo(connection):
    try:
        return connection.send(connection.recv(1)) > 0
    except OSError:
        return False


def hold(host, count):
    address = (socket.gethostbyname(host), PORT)
    held = []
    while len(held) < count:
        connection = socket.create_connection(address, timeout=120)
        if not responds(connection):
            break
        held.append(connection)

    print(sum(map(responds, held)))


def responds(connection):
    try:
        connection.send(b"x")
        return connection.recv(1) == b"x"
    except OSError:
        return False


_, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

if sys.argv[1] == "serve":
    serve()
else:
    hold(sys.argv[2], int(sys.argv[3]))
