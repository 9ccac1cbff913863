"""A random system: servers, accounts, imports, mappings, and the grants of its users.

The users' grants are about the site `home`. The sites `account` and `domain` have streams of the
same names, in another account and in another JetStream domain.
"""

import json
import random
import signal
from dataclasses import dataclass
from pathlib import Path

from scripts.shared.processes import Broker, free_port, wait_until
from scripts.soak.access.client import Client, Json

USERS = ["ann", "bob"]
SHAPES = ["single", "two_domains", "default_domain", "cluster", "nats_hub"]
# Each stream has a part for each user, and one that `publish.deny` closes.
PARTS = [*USERS, "locked"]
PREFIXES = {"S": "s", "T": "t", "W": "w", "KV_b": "$KV.b"}


@dataclass
class Rights:
    """By stream and right: whether a grant is for all parts, or only for the user's own."""

    user: str
    grants: dict[str, dict[str, bool]]

    @classmethod
    def draw(cls, user: str, dice: random.Random) -> "Rights":
        def some(*rights: str) -> dict[str, bool]:
            return {right: right == "manage" or dice.random() < 0.6 for right in rights if dice.random() < 0.5}

        grants = {stream: some("read", "consume", "write") for stream in ("S", "W", "KV_b")}
        return cls(user, {**grants, "T": some("read", "manage"), "KV_copy": some("read")})

    def has(self, stream: str, right: str, part: str) -> bool:
        is_whole = self.grants.get(stream, {}).get(right)
        return is_whole is not None and (is_whole or part == self.user)

    def joined(self, other: "Rights") -> "Rights":
        def of(stream: str) -> dict[str, bool]:
            own, others = self.grants[stream], other.grants[stream]
            return {right: any(it.get(right) for it in (own, others)) for right in own | others}

        return Rights(self.user, {stream: of(stream) for stream in self.grants})

    def permissions(self) -> Json:
        streams: Json = {"OWN_{{name}}": ["read", "consume", "write", "manage"]}
        buckets: Json = {}
        for stream, rights in self.grants.items():
            into, narrowed = (buckets, "{{name}}.>") if stream.startswith("KV_") else (streams, "*.{{name}}.>")
            into[stream.removeprefix("KV_")] = {right: is_whole or narrowed for right, is_whole in rights.items()}
        allowed = ["open.{{name}}.>", "log.>", "far.>", "api.>", "alias.>", "echo"]
        denied = [f"{prefix}.locked.>" for prefix in PREFIXES.values()] + ["$JS.API.STREAM.DELETE.T"]
        publish = {"allow": allowed, "deny": denied}
        return {"streams": streams, "buckets": buckets, "publish": publish, "subscribe": "open.{{name}}.>"}


class System:
    def __init__(self, shape: str, programs: tuple[str, str], folder: Path, dice: random.Random) -> None:
        self.shape, self.programs, self.folder = shape, programs, folder
        self.rights = {user: Rights.draw(user, dice) for user in USERS}
        self.is_remote = shape in ("default_domain", "nats_hub")
        imports = [("$KV.b.>", "far.>"), ("$JS.API.>", "api.>"), ("$JS.ACK.S.>", "$JS.ACK.S.>")]
        self.imports = [it for it in imports if dice.random() < 0.7]
        self.alias = dice.choice(["$KV.b.>", "t.>", "far.>"])
        self.ports = {name: free_port() for name in ("hub", "leaf", "console", "n0", "n1", "n2")}
        # The users connect to the first.
        self.servers: list[Broker] = []
        self.others: list[Broker] = []
        self.clients: list[Client] = []
        self.admins: dict[str, Client] = {}

    def start(self) -> None:
        if self.shape not in ("single", "cluster"):
            account = {"jetstream": "enabled", "users": [{"user": "admin", "password": "p"}]}
            settings = {"accounts": {"A": account}, "jetstream": {"store_dir": "store", "domain": "hub"}}
            settings["leafnodes"] = {"listen": f"127.0.0.1:{self.ports['hub']}"}
            hub = self.launch("hub", settings, self.others)
            self.admins["home" if self.is_remote else "domain"] = self.connect("admin", hub)
        for name in ["n0", "n1", "n2"][: 3 if self.shape == "cluster" else 1]:
            self.launch(name, self.settings(name), self.servers)
        self.admins["account"] = self.connect("other")
        self.admins.setdefault("home", self.connect("admin", self.servers[-1]))
        self.connect("admin").ask("$JS.hub.API.INFO" if self.others else "$JS.API.INFO")

    def settings(self, name: str) -> Json:
        users: list[Json] = [{"user": it, "password": "p"} for it in ("admin", "eve")]
        users += [{"user": it, "password": "p", "permissions": self.rights[it].permissions()} for it in USERS]
        imports = [{"service": {"account": "B", "subject": there}, "to": here} for there, here in self.imports]
        own = {"users": users, "stamp_sender": True, "imports": imports, "mappings": {"alias.>": self.alias}}
        exports = [{"service": there, "response_type": "stream"} for there, _ in self.imports]
        other = {"jetstream": "enabled", "users": [{"user": "other", "password": "p"}], "exports": exports}
        settings: Json = {"accounts": {"A": own, "B": other}, "jetstream": {"store_dir": "store", "domain": "edge"}}
        if name == "n0":
            settings |= {"console": self.ports["console"], "leafnodes": {"listen": f"127.0.0.1:{self.ports['leaf']}"}}
        if self.is_remote:
            settings["default_js_domain"] = {"A": "hub"}
        else:
            own["jetstream"] = "enabled"
        if self.shape == "cluster":
            routes = [f"nats://127.0.0.1:{self.ports[it]}" for it in ("n0", "n1", "n2")]
            settings["cluster"] = {"name": "C", "listen": f"127.0.0.1:{self.ports[name]}", "routes": routes}
        elif self.shape == "single":
            settings["streaming"] = {"account": "A"}
        else:
            settings["leafnodes"]["remotes"] = [{"url": f"nats://admin:p@127.0.0.1:{self.ports['hub']}", "account": "A"}]
        return settings

    def launch(self, name: str, settings: Json, among: list[Broker]) -> Broker:
        program = self.programs[name == "hub" and self.shape == "nats_hub"]
        server = Broker([program, "-a", "127.0.0.1", "-p", "-1"], self.folder / name, text_of(name, settings))
        among.append(server)
        server.start()
        return server

    def connect(self, user: str, server: Broker | None = None) -> Client:
        self.clients.append(Client((server or self.servers[0]).port, user))
        return self.clients[-1]

    def leaf_of(self, user: str) -> Client:
        """A client of a leaf node that a user has started with its own password."""
        remote = {"url": f"nats://{user}:p@127.0.0.1:{self.ports['leaf']}"}
        return self.connect("", self.launch(user, {"leafnodes": {"remotes": [remote]}}, self.others))

    def reload(self, rights: Rights) -> None:
        self.rights[rights.user] = rights
        for server in self.servers:
            reload(server, self.settings(server.folder.name))

    def stop(self) -> None:
        for client in self.clients:
            client.socket.close()
        for server in self.servers + self.others:
            server.kill()


def text_of(name: str, settings: Json) -> str:
    return json.dumps({**settings, "server_name": name, "authorization": {"timeout": 60}}, indent=1)


def reload(server: Broker, settings: Json) -> None:
    done = "Reloaded server configuration"
    before = server.log().count(done)
    (server.folder / "conf").write_text(text_of(server.folder.name, settings))
    assert server.process
    server.process.send_signal(signal.SIGHUP)
    wait_until(lambda: server.log().count(done) > before, "a reload")
