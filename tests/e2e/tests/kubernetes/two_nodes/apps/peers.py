"""Calls a member by address ten times a second, until its name has stopped resolving for a second."""
import socket
import sys
import threading
import time

name, address = sys.argv[1:]


def dial():
    try:
        socket.create_connection((address, 2380), 60).close()
    except OSError:
        pass


print("calling", flush=True)
misses = 0
while misses < 10:
    threading.Thread(target=dial).start()
    try:
        resolved = socket.gethostbyname(name)
        assert resolved == address, f"{name} resolved to {resolved}"
    except socket.gaierror:
        misses += 1
    time.sleep(0.1)
