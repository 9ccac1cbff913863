//! Servers of both kinds in one cluster.

use crate::support::{Launch, Message, RawClient, Server, http, require, wait_until};
use serde_json::Value;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub(crate) const QUIET: &str =
    r#"{"verbose":false,"protocol":1,"headers":true,"no_responders":true}"#;
/// Only a server that hangs takes so long.
pub(crate) const LONG: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// With so many shards.
    Trunkline(u32),
    /// A Trunkline whose clock is wrong by so many days.
    WrongClock(i32),
    NatsServer,
}

use Kind::{NatsServer, Trunkline, WrongClock};

/// Each kind dials and is dialled, and meets each kind by gossip.
pub(crate) const TRIOS: [[Kind; 3]; 5] = [
    [Trunkline(1), Trunkline(4), Trunkline(2)],
    [Trunkline(4), NatsServer, Trunkline(1)],
    [NatsServer, Trunkline(2), Trunkline(3)],
    [Trunkline(2), NatsServer, NatsServer],
    [NatsServer, NatsServer, NatsServer],
];

/// The second dials the first.
pub(crate) const PAIRS: [[Kind; 2]; 4] = [
    [Trunkline(1), Trunkline(3)],
    [Trunkline(3), NatsServer],
    [NatsServer, Trunkline(3)],
    [NatsServer, NatsServer],
];

/// Servers that do not agree about the date.
pub(crate) const CLOCKS_APART: [[Kind; 2]; 2] = [
    [WrongClock(400), NatsServer],
    [Trunkline(1), WrongClock(-400)],
];

/// The configuration of a server.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Config<'a> {
    /// Lines in the block `cluster`. They replace the defaults of the tests.
    pub(crate) cluster: &'a str,
    /// Lines outside it.
    pub(crate) more: &'a str,
    /// `user:password@` for the routes.
    pub(crate) login: &'a str,
}

impl<'a> Config<'a> {
    pub(crate) fn cluster(cluster: &'a str) -> Config<'a> {
        Config {
            cluster,
            ..Config::default()
        }
    }

    pub(crate) fn more(more: &'a str) -> Config<'a> {
        Config {
            more,
            ..Config::default()
        }
    }

    pub(crate) fn text(&self, name: &str, seeds: &[&Server]) -> String {
        let Config {
            cluster,
            more,
            login,
        } = self;
        let url =
            |seed: &&Server| format!("\"nats://{login}localhost:{}\"", seed.route_port().port());
        let routes = seeds.iter().map(url).collect::<Vec<_>>().join(",");
        format!(
            "server_name: {name}\n{more}\n\
             cluster {{\nname: C\nlisten: \"127.0.0.1:-1\"\nroutes: [{routes}]\n{cluster}\n}}\n"
        )
    }
}

impl Kind {
    pub(crate) fn launch(self) -> Launch {
        let launch = match self {
            Trunkline(shards) => Launch::trunkline(shards),
            // The loader knows `$LIB`. Go asks the kernel for the time, so this is not possible
            // with nats-server.
            WrongClock(days) => {
                require("faketime");
                Launch::trunkline(2).prelude(&format!(
                    "export LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' \
                     FAKETIME={days:+}d FAKETIME_DONT_FAKE_MONOTONIC=1"
                ))
            }
            NatsServer => Launch::nats_server().unwrap_or_else(|missing| panic!("{missing}")),
        };
        launch.flags(["-m", "-1"])
    }

    pub(crate) fn start(self, name: &str, config: Config<'_>, seeds: &[&Server]) -> Server {
        let launch = self.launch().config_line(&config.text(name, seeds));
        launch.start().unwrap_or_else(|error| panic!("{error}"))
    }
}

/// Servers named `s0`, `s1` and so on. Each knows only the first one. A test that fails prints
/// their logs.
#[derive(Debug, Default)]
pub(crate) struct Mesh {
    started: usize,
    kinds: Vec<Kind>,
    pub(crate) servers: Vec<Server>,
}

impl Mesh {
    /// Returns when the mesh is complete, with the default number of links.
    pub(crate) fn new(kinds: &[Kind], config: Config<'_>) -> Mesh {
        let mesh = Mesh::start(kinds, |_| config);
        mesh.await_links(4);
        mesh
    }

    pub(crate) fn start<'a>(kinds: &[Kind], config_of: impl Fn(usize) -> Config<'a>) -> Mesh {
        let mut mesh = Mesh::default();
        for (index, kind) in kinds.iter().enumerate() {
            mesh.add(*kind, config_of(index));
        }
        mesh
    }

    pub(crate) fn add(&mut self, kind: Kind, config: Config<'_>) {
        let name = format!("s{}", self.started);
        let server = kind.start(&name, config, self.servers.first().as_slice());
        self.push(kind, server);
    }

    /// Adds a server that the test has started itself.
    pub(crate) fn push(&mut self, kind: Kind, server: Server) {
        self.servers.push(server);
        self.kinds.push(kind);
        self.started += 1;
    }

    /// Takes a server out of the list. It ends when it is dropped.
    pub(crate) fn remove(&mut self, index: usize) -> Server {
        self.kinds.remove(index);
        self.servers.remove(index)
    }

    /// Waits until each server has so many links to each other one.
    pub(crate) fn await_links(&self, each: usize) {
        let wanted = each * (self.servers.len() - 1);
        let counts = || {
            self.servers
                .iter()
                .map(|one| links(one).len())
                .collect::<Vec<_>>()
        };
        // The shards have a link before the rest of the server is told of it.
        let is_told = |one: &Server| page(one, "/varz")["routes"] == wanted;
        let is_complete =
            || counts().iter().all(|count| *count == wanted) && self.servers.iter().all(is_told);
        assert!(
            poll(is_complete),
            "{:?} links instead of {wanted}",
            counts()
        );
    }

    /// A client of a server that has these subscriptions, each with its text as its id.
    pub(crate) fn subscriber(
        &self,
        index: usize,
        login: &str,
        subscriptions: &[&str],
    ) -> RawClient {
        let mut client = self.servers[index].join(login);
        for subscription in subscriptions {
            let sid = subscription.replace(' ', "/");
            say(&mut client, &format!("SUB {subscription} {sid}\r\n"));
        }
        client.sync().expect("the server answers");
        client
    }

    /// Waits until all servers know what the account of `login` has subscribed to, and have
    /// delivered what it has published. Both travel in order, so a later message shows that.
    pub(crate) fn settle(&self, login: &str) {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let all = 0..self.servers.len();
        let pairs = all
            .clone()
            .flat_map(|to| all.clone().map(move |from| (from, to)));
        for (from, to) in pairs.filter(|(from, to)| from != to) {
            let subject = format!("settle.{}", COUNT.fetch_add(1, Ordering::Relaxed));
            let mut subscriber = self.subscriber(to, login, &[&subject]);
            subscriber.patience(Duration::from_millis(5));
            let mut publisher = self.servers[from].join(login);
            let has_arrived = wait_until(LONG, || {
                publisher.publish(&subject, b"");
                subscriber.message().is_ok()
            });
            assert!(
                has_arrived,
                "nothing goes from server {from} to server {to}"
            );
        }
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        for (kind, server) in self.kinds.iter().zip(&self.servers) {
            if std::thread::panicking() {
                eprintln!("==== {kind:?}\n{}", server.log());
            }
        }
    }
}

pub(crate) fn page(server: &Server, path: &str) -> Value {
    http::get(server.monitor(), path)
        .expect("the monitor answers")
        .json()
}

/// The entries of `/routez`.
pub(crate) fn links(server: &Server) -> Vec<Value> {
    let routes = page(server, "/routez")["routes"].take();
    routes.as_array().expect("a list").clone()
}

/// Waits for something that takes a request to look at.
pub(crate) fn poll(mut is_done: impl FnMut() -> bool) -> bool {
    wait_until(LONG, || {
        let is_done = is_done();
        std::thread::sleep(Duration::from_millis(20) * u32::from(!is_done));
        is_done
    })
}

pub(crate) fn say(client: &mut RawClient, text: &str) {
    client.send(text.as_bytes()).expect("the server reads");
}

/// All messages that the server has for a client now.
pub(crate) fn received(client: &mut RawClient) -> Vec<Message> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    // The client's own message follows all that was delivered before.
    let last = format!("last.{}", COUNT.fetch_add(1, Ordering::Relaxed));
    say(
        client,
        &format!("SUB {last} last\r\nPUB {last} 0\r\n\r\nUNSUB last\r\n"),
    );
    let next = || Some(client.message().expect("a message")).filter(|one| one.sid != "last");
    std::iter::from_fn(next).collect()
}

/// The JSON of the next `INFO`.
pub(crate) fn next_info(client: &mut RawClient) -> Value {
    let line = client.line().expect("a line");
    let json = line.strip_prefix(b"INFO ");
    let json = json.unwrap_or_else(|| panic!("{}", String::from_utf8_lossy(&line)));
    serde_json::from_slice(json).expect("JSON")
}

/// `CONNECT` for a user whose password is its name.
pub(crate) fn user(name: &str) -> String {
    QUIET.replace('}', &format!(r#","user":"{name}","pass":"{name}"}}"#))
}
