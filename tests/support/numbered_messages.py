"""A workload that numbers its messages, and prints when it sends and receives each.

``source`` sends to ``near`` and ``far``, by UDP and TCP, directly and through a service. ``far`` also calls a closed
port of ``near``. A message is larger than the MTU, so datagrams are fragmented and segments are split.
"""

import contextlib
import itertools
import os
import socket
import sys
import threading
import time
from pathlib import Path

MESSAGE_BYTES = 2000
PORT, SERVICE_PORT, CLOSED_PORT = 7000, 80, 7001
TYPES = {"udp": socket.SOCK_DGRAM, "tcp": socket.SOCK_STREAM}


def record(action: str, message: bytes) -> None:
    os.write(1, f"{action} {message.decode().strip()} {time.time_ns() // 1000}\n".encode())


def spawn(function, *arguments) -> None:
    threading.Thread(target=function, args=arguments).start()


def send(channel: str, sock: socket.socket) -> None:
    for number in itertools.count():
        message = f"{channel} {number}".encode().ljust(MESSAGE_BYTES)
        record("sent", message)
        sock.sendall(message)
        time.sleep(0.03)


def receive(sock: socket.socket) -> None:
    while message := sock.recv(MESSAGE_BYTES, socket.MSG_WAITALL):
        record("received", message)


def call_closed_port() -> None:
    for socket_type in itertools.cycle(TYPES.values()):
        with contextlib.suppress(OSError), socket.socket(type=socket_type) as sock:
            sock.connect(("near-0.near", CLOSED_PORT))
            sock.send(b"hello")
        time.sleep(0.05)


def connect(protocol: str, address: tuple[str, int]) -> socket.socket:
    while True:
        sock = socket.socket(type=TYPES[protocol])
        with contextlib.suppress(OSError):
            sock.connect(address)
            return sock
        sock.close()
        time.sleep(0.1)


def main(name: str) -> None:
    if name == "source":
        # TCP comes first, because it waits for the receiver.
        for protocol, target in itertools.product(("tcp", "udp"), ("near", "far")):
            spawn(send, f"{target}/{protocol}/direct", connect(protocol, (f"{target}-0.{target}", PORT)))
            spawn(send, f"{target}/{protocol}/service", connect(protocol, (f"to-{target}", SERVICE_PORT)))
        Path("/tmp/ready").touch()
        return
    if name == "far":
        spawn(call_closed_port)
    datagrams = socket.socket(type=socket.SOCK_DGRAM)
    datagrams.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
    datagrams.bind(("", PORT))
    spawn(receive, datagrams)
    with socket.create_server(("", PORT)) as listener:
        while True:
            spawn(receive, listener.accept()[0])


if __name__ == "__main__":
    main(sys.argv[1])
