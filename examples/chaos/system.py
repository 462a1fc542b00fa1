"""A small embedded system: a directory and workers that exchange messages over TCP.

    python system.py NAME PORT FOLDER PEER=HOST:PORT ...

NAME is "directory" or a worker's name. test_system.py starts the processes and breaks them.
"""

import logging
import queue
import socket
import sqlite3
import sys
import threading
import time
from contextlib import suppress

from pinfold.embed import DirectoryEndpoint, NodeEndpoint, ServingThread

log = logging.getLogger("transport")


def start_thread(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Transport:
    """One-way messages, with one connection and one thread for each peer."""

    def __init__(self, endpoint, port, peers):
        self.endpoint = endpoint
        self.listener = socket.create_server(("127.0.0.1", port))
        self.outboxes = {name: queue.Queue(1_000) for name in peers}
        start_thread(self.accept)
        for name, address in peers.items():
            start_thread(self.write, name, address)

    def send(self, name, data):
        with suppress(queue.Full):  # `send` must not wait, and pinfold resends what is lost
            self.outboxes[name].put_nowait(data)

    def write(self, name, address):
        host, port = address.split(":")
        connection = None
        last_problem = ""
        while data := self.outboxes[name].get():
            try:
                if connection is None:
                    connection = socket.create_connection((host, int(port)), timeout=5)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    log.warning("%s connected to %s", self.endpoint.address, name)
                connection.sendall(len(data).to_bytes(4) + data)
            except OSError as error:
                if str(error) != last_problem:
                    log.warning("%s cannot send to %s: %s", self.endpoint.address, name, error)
                last_problem = str(error)
                connection = None  # reconnect for the next message

    def accept(self):
        with suppress(OSError):
            while True:
                start_thread(self.read, self.listener.accept()[0])

    def read(self, connection):
        with suppress(OSError), connection, connection.makefile("rb") as stream:
            while header := stream.read(4):
                self.endpoint.receive(stream.read(int.from_bytes(header)))

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        for outbox in self.outboxes.values():
            outbox.put(None)


class SqliteStore:
    def __init__(self, path):
        self.db = sqlite3.connect(path, check_same_thread=False)
        self.db.execute("CREATE TABLE IF NOT EXISTS records (key BLOB PRIMARY KEY, value BLOB)")

    def items(self):
        return self.db.execute("SELECT key, value FROM records").fetchall()

    def write(self, rows):
        with self.db:
            self.db.executemany("DELETE FROM records WHERE key = ?", [(key,) for key in rows])
            kept = [(key, value) for key, value in rows.items() if value is not None]
            self.db.executemany("INSERT INTO records VALUES (?, ?)", kept)


def main(name, port, folder, *peers):
    logging.Formatter.converter = time.gmtime  # as in the chaos kit's timeline
    logging.basicConfig(format="%(asctime)s %(message)s")
    if name == "directory":
        endpoint = DirectoryEndpoint(SqliteStore(f"{folder}/meta.db"))
    else:
        endpoint = NodeEndpoint(name, bytearray(16 << 20))
    transport = Transport(endpoint, int(port), dict(peer.split("=") for peer in peers))
    with ServingThread(endpoint, transport.send):
        while not endpoint.stopped:
            time.sleep(0.1)
    sys.exit(endpoint.stopped)


if __name__ == "__main__":
    main(*sys.argv[1:])
