"""Watches HTTP responses on the test's own loopback interface, to tell a server's fault from a client's."""

import collections
import socket
import struct
import threading

IPV4 = 0x0800
METHODS = (b"GET ", b"HEAD ", b"PUT ", b"POST ", b"PATCH ", b"DELETE ")
# Enough for the headers of a packet and the start of its data.
SNAPSHOT = 400


class Capture:
    """Matches each request with the packet that has the first byte of its response, by TCP sequence number."""

    def __init__(self, ports):
        self.ports, self.responses, self.damaged = set(ports), 0, []
        self.recent, self.awaited = collections.deque(maxlen=20), {}
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        self.socket.bind(("lo", IPV4))
        self.socket.settimeout(0.2)
        self.stopping, self.thread = threading.Event(), threading.Thread(target=self.run)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.thread.join()
        self.socket.close()

    def run(self):
        while not self.stopping.is_set():
            try:
                packet = self.socket.recv(SNAPSHOT)
            except TimeoutError:
                continue
            if packet[9] == socket.IPPROTO_TCP:
                self.inspect(packet[(packet[0] & 15) * 4:])

    def inspect(self, segment):
        source, destination, sequence, acknowledged, offset = struct.unpack_from("!HHIIB", segment)
        data = segment[(offset >> 4) * 4:]
        if destination in self.ports and data.startswith(METHODS):
            self.awaited[destination, source, acknowledged] = data.partition(b"\r")[0]
        elif data and (request := self.awaited.pop((source, destination, sequence), None)):
            self.responses += 1
            self.recent.append(f"{destination} -> {source}: {request!r} got {data[:60]!r}")
            if not data.startswith(b"HTTP/1.1 "):
                self.damaged.append(self.recent[-1])

    def report(self):
        summary = f"{len(self.damaged)} of {self.responses} responses left the server without a status line"
        return "\n".join([summary, *self.damaged, "The last responses:", *self.recent])
