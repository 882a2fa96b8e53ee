"""Apps and peers that fill a connection's buffers. Usage: resources.py FUNCTION [ARGUMENT]..."""

import os
import resource
import selectors
import socket
import sys
import time

PORT = 7000
CHUNK = bytes(65536)


def send(connection):
    """Returns the number of bytes that the kernel took."""
    try:
        return connection.send(CHUNK, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return 0


def stall():
    """Writes to each client for as long as that works, and never reads."""
    listener = socket.create_server(("", PORT), backlog=4096)
    selector = selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ)
    open("/tmp/listening", "w").close()

    while True:
        for key, _ in selector.select():
            if key.fileobj is listener:
                connection, _ = listener.accept()
                # The app's own buffers count towards its container's limit.
                for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
                    connection.setsockopt(socket.SOL_SOCKET, option, 16384)
                selector.register(connection, selectors.EVENT_WRITE)
                print("accepted")
            else:
                send_or_forget(selector, key.fileobj)


def flood(address, count, quiet_seconds):
    """Writes to all connections until none has taken data for a while, and then keeps them open."""
    selector = selectors.DefaultSelector()
    for _ in range(int(count)):
        connection = socket.socket()
        # Small buffers and segments keep the kernels outside the guest from taking megabytes for each connection.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            connection.setsockopt(socket.SOL_SOCKET, option, 16384)
        connection.setblocking(False)
        connection.connect_ex((address, PORT))
        selector.register(connection, selectors.EVENT_WRITE)

    while events := selector.select(float(quiet_seconds)):
        for key, _ in events:
            send_or_forget(selector, key.fileobj)

    print("stalled")
    time.sleep(86400)


def send_or_forget(selector, connection):
    try:
        send(connection)
    except OSError:
        selector.unregister(connection)
        connection.close()


def echo_later():
    """Reads nothing until /tmp/read exists, and then returns all that the client has sent."""
    listener = socket.create_server(("", PORT))
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16384)
    # The relay's send buffer grows with the segment size, and would take all messages off the vsock link.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)
    open("/tmp/listening", "w").close()
    while not os.path.exists("/tmp/read"):
        time.sleep(0.1)

    while True:
        connection, _ = listener.accept()
        with connection:
            try:
                connection.sendall(connection.makefile("rb").read())
            except ConnectionError as error:
                print(error)


def trickle(address, interval_seconds):
    """Sends 500 kB in messages that are too long for the guest's kernel to merge, and compares the echo."""
    connection = socket.create_connection((address, PORT))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)

    messages = [b"%0199d\n" % number for number in range(2500)]
    for message in messages:
        connection.sendall(message)
        time.sleep(float(interval_seconds))
    connection.shutdown(socket.SHUT_WR)
    print("sent")

    echo = connection.makefile("rb").read()
    print("intact" if echo == b"".join(messages) else f"the echo of {len(echo)} bytes differs")


def upload():
    """Sends until the buffers are full, and exits with the data in them."""
    connection = socket.create_connection(("sink.lab.test", PORT))
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 131072)
    selector = selectors.DefaultSelector()
    selector.register(connection, selectors.EVENT_WRITE)

    sent = 0
    while selector.select(2):
        sent += send(connection)
    print(sent)


def sink():
    connection, _ = socket.create_server(("", PORT)).accept()
    print("accepted")
    while not os.path.exists("/run/sink-reads"):
        time.sleep(0.05)

    received = 0
    try:
        while data := connection.recv(len(CHUNK)):
            received += len(data)
    except ConnectionError as error:
        print(error)
    connection.close()

    print("received", received)
    time.sleep(86400)


_, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
globals()[sys.argv[1]](*sys.argv[2:])
