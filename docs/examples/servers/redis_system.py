"""Redis with a replica, and a sentinel that makes the replica the new master when the master does not answer.

A master acknowledges a write before its replica has it. So this loses writes, and is caught within a minute or two:

    shardkv chaos --minutes 5 --system redis_system:Redis --faults partition,pause,kill-leader
"""

import socket

from shardkv.testing import System

SERVER = """
port {member.port}
dir {member.folder}
appendonly yes
repl-diskless-sync-delay 0
replica-announce-ip 127.0.0.1
replica-announce-port {member.proxy_port}
"""
SENTINEL = """
port {member.port}
dir {member.folder}
sentinel monitor notes 127.0.0.1 {first.proxy_port} 1
sentinel known-replica notes 127.0.0.1 {second.proxy_port}
sentinel failover-timeout notes 2000
"""


class Redis(System):
    size = 3  # two servers, and the sentinel

    def command(self, member):
        first, second, sentinel = self.members
        config = member.folder / "redis.conf"
        if not config.exists():  # later Redis itself writes into it who the master is
            text = SENTINEL if member is sentinel else SERVER
            text += f"replicaof 127.0.0.1 {first.proxy_port}\n" if member is second else ""
            config.write_text(text.format(member=member, first=first, second=second))
        return ["redis-server", config, *(["--sentinel"] if member is sentinel else [])]

    def ready(self):
        """The sentinel reaches both servers, and the replica follows the sentinel's master."""
        master = self.leader(self.members)
        replica = self.members[1 if master is self.members[0] else 0]
        roles = [Connection(member.port).ask("ROLE") for member in (master, replica)]
        if roles[0][0] != "master" or roles[1][0] != "slave" or roles[1][3] != "connected":
            return False
        sentinel = Connection(self.members[2].port)
        known = [sentinel.ask("SENTINEL", "master", "notes"), *sentinel.ask("SENTINEL", "replicas", "notes")]
        known = [dict(zip(words[::2], words[1::2], strict=True)) for words in known]
        if [one["flags"] for one in known if one["runid"]] != ["master", "slave"]:
            return False
        # Not earlier: a slow start would cause a fail-over that fails, and then the sentinel tries none for a while.
        return sentinel.ask("SENTINEL", "set", "notes", "down-after-milliseconds", "300") == "OK"

    def leader(self, members):
        port = self.master_port()
        return next((member for member in members if member.proxy_port == port), None)

    def client(self, member):
        return Connection(self.master_port())

    def master_port(self):
        """The port of the master, from the sentinel."""
        sentinel = Connection(self.members[2].proxy_port)
        return int(sentinel.ask("SENTINEL", "get-master-addr-by-name", "notes")[1])


class Connection:
    """Speaks the protocol of Redis."""

    def __init__(self, port):
        self.file = socket.create_connection(("127.0.0.1", port), timeout=2).makefile("rwb")

    def ask(self, *words):
        self.file.write(f"{' '.join(words)}\r\n".encode())
        self.file.flush()
        return self.reply()

    def reply(self):
        line = self.file.readline().decode().strip()
        kind, rest = line[:1], line[1:]
        if kind == "$":
            return None if rest == "-1" else self.file.read(int(rest) + 2)[:-2].decode()
        if kind == "*":
            return [self.reply() for _ in range(int(rest))]
        if kind not in ("+", ":"):
            raise OSError(line or "the server has closed the connection")
        return rest

    def get(self, key):
        return self.ask("GET", key)

    def put(self, key, value):
        self.ask("SET", key, value)
