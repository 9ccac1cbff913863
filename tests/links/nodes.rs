//! Servers that keep their ports and their store over restarts, and what passes between them.

use crate::links::mesh::{LONG, page};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::{Certificates, ClosedPort, Folder, Launch, Message, Server, wait_until};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use serde_json::Value;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{env, thread};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Brand {
    /// With so many shards.
    Trunkline(u32),
    NatsServer,
    /// nats-server 2.10.
    Older,
}

use Brand::{NatsServer, Older, Trunkline};

/// The second dials the first.
pub(crate) const PAIRS: [[Brand; 2]; 3] = [
    [Trunkline(3), Trunkline(2)],
    [Trunkline(2), NatsServer],
    [NatsServer, Trunkline(2)],
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Client,
    Route,
    Leaf,
    Gateway,
    Websocket,
    Mqtt,
}

/// A test that fails prints its log.
#[derive(Debug)]
pub(crate) struct Node {
    // The server ends before its store is removed.
    server: Option<Server>,
    pub(crate) brand: Brand,
    pub(crate) name: String,
    /// Fields for the `CONNECT` of its clients, each after a comma.
    pub(crate) login: String,
    config: String,
    ports: [ClosedPort; 6],
    pub(crate) store: Folder,
    earlier_logs: String,
}

/// A server with both leaf nodes and gateways needs a system account.
pub(crate) const SYSTEM: &str = "system_account: SYS, accounts { SYS {} }\n";
/// With it, the server of a gateway accepts leaf nodes.
pub(crate) const LEAF_PORT: &str =
    "system_account: SYS, accounts { SYS {} }, leafnodes { @leaf }\n";
const LOG_LINES_SHOWN: usize = 30;
const MOMENT: Duration = Duration::from_millis(10);

impl Node {
    /// It has its ports, and does not run yet.
    pub(crate) fn plan(brand: Brand, name: &str) -> Node {
        let is_replaced = env::var_os("EDGES_ON_NATS_SERVER").is_some() && brand != Older;
        Node {
            server: None,
            brand: if is_replaced { NatsServer } else { brand },
            name: name.to_owned(),
            login: String::new(),
            config: String::new(),
            ports: [(); 6].map(|()| ClosedPort::reserve()),
            store: Folder::create().expect("a folder"),
            earlier_logs: String::new(),
        }
    }

    /// In `config`, `@route`, `@leaf`, `@gateway`, `@websocket` and `@mqtt` stand for the `listen`
    /// of these ports, and `@store` for a `store_dir`.
    pub(crate) fn start(brand: Brand, name: &str, config: &str) -> Node {
        let mut node = Node::plan(brand, name);
        node.run(config);
        node
    }

    /// A server that accepts leaf nodes, with `more` outside that block.
    pub(crate) fn hub(brand: Brand, more: &str) -> Node {
        Node::start(brand, "hub", &format!("leafnodes {{ @leaf }}\n{more}"))
    }

    /// A server that dials `hub` without a login.
    pub(crate) fn leaf(brand: Brand, name: &str, hub: &Node) -> Node {
        Node::start(brand, name, &dialling(&hub.url(Port::Leaf, ""), ""))
    }

    /// Its clients are this user from now on.
    pub(crate) fn used_by(mut self, name: &str) -> Node {
        self.login = user(name);
        self
    }

    pub(crate) fn run(&mut self, config: &str) {
        self.config = self.filled(config);
        self.run_again();
    }

    pub(crate) fn run_again(&mut self) {
        let nats_server = || Launch::nats_server().unwrap_or_else(|missing| panic!("{missing}"));
        let launch = match self.brand {
            Trunkline(shards) => Launch::trunkline(shards),
            NatsServer => nats_server(),
            Older => nats_server().program(crate::support::require("nats-server-2.10")),
        };
        let started = launch.flags(["-m", "-1"]).listen(&self.config).start();
        self.server = Some(started.unwrap_or_else(|error| panic!("{error}\n{}", self.config)));
    }

    /// Stops the server cleanly.
    pub(crate) fn stop(&mut self) {
        let server = self.server.as_mut().expect("the server runs");
        server
            .stop("INT", crate::support::actors::TEST_TIMEOUT)
            .expect("the server ends");
        self.kill();
    }

    pub(crate) fn kill(&mut self) {
        self.earlier_logs = self.log();
        self.server = None;
    }

    pub(crate) fn reload(&mut self, config: &str) {
        self.config = self.filled(config);
        assert_eq!(self.server().reload(&self.config), Ok(true));
    }

    fn filled(&self, config: &str) -> String {
        let listen = |port| format!("listen: \"{}\"", self.address(port));
        let stores = env::var("MQTT_SESSION_STORES").ok();
        let stores = stores.filter(|_| self.is_trunkline() && !config.contains("session_stores"));
        let stores = stores.map_or_else(String::new, |it| format!(", session_stores: {it}"));
        let own = format!("server_name: {}\n{}", self.name, listen(Port::Client));
        format!("{own}\n{config}")
            .replace("@route", &listen(Port::Route))
            .replace("@leaf", &listen(Port::Leaf))
            .replace("@gateway", &listen(Port::Gateway))
            .replace("@websocket", &listen(Port::Websocket))
            .replace("@mqtt", &(listen(Port::Mqtt) + &stores))
            .replace("@store", &format!("store_dir: {:?}", self.store.path()))
    }

    pub(crate) fn is_trunkline(&self) -> bool {
        matches!(self.brand, Trunkline(_))
    }

    pub(crate) fn server(&self) -> &Server {
        self.server.as_ref().expect("the server runs")
    }

    pub(crate) fn address(&self, port: Port) -> SocketAddr {
        self.ports[port as usize].address()
    }

    /// `login` is empty, or `user:password@`.
    pub(crate) fn url(&self, port: Port, login: &str) -> String {
        format!("nats://{login}{}", self.address(port))
    }

    pub(crate) fn page(&self, path: &str) -> Value {
        page(self.server(), path)
    }

    /// The log of all its starts.
    pub(crate) fn log(&self) -> String {
        let current = self.server.as_ref().map(Server::log).unwrap_or_default();
        format!("{}{current}", self.earlier_logs)
    }

    /// Case does not count.
    #[track_caller]
    pub(crate) fn await_log(&self, text: &str) {
        await_log(&[self], text);
    }

    pub(crate) fn client(&self) -> ApiClient {
        ApiClient::join(self.server(), &self.login)
    }

    pub(crate) fn client_of(&self, name: &str) -> ApiClient {
        ApiClient::join(self.server(), &user(name))
    }

    pub(crate) fn subscriber(&self, subscriptions: &[&str]) -> ApiClient {
        subscribed(self.client(), subscriptions)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
            eprintln!("==== {} {:?}\n{last}", self.name, self.brand);
        }
    }
}

/// Runs all cases at once, each on a thread with its name.
pub(crate) fn each<T: Copy + Debug + Send>(cases: &[T], test: impl Fn(T) + Sync) {
    thread::scope(|scope| {
        for &case in cases {
            let test = &test;
            let thread = thread::Builder::new().name(format!("{case:?}"));
            let spawned = thread.spawn_scoped(scope, move || test(case));
            spawned.expect("a thread");
        }
    });
}

/// The block of a server with one remote. `more` is in that remote.
pub(crate) fn dialling(url: &str, more: &str) -> String {
    format!("leafnodes {{ {} }}\n", remote(url, more))
}

/// The same without the block. A busy machine needs more than a second for an `INFO`.
pub(crate) fn remote(url: &str, more: &str) -> String {
    format!("remotes: [{{ url: {url:?}, first_info_timeout: 20s\n{more} }}]")
}

/// The block of a cluster of these servers.
pub(crate) fn cluster(name: &str, members: &[Node]) -> String {
    let routes: Vec<_> = members.iter().map(|it| it.url(Port::Route, "")).collect();
    format!("cluster {{ name: {name}, @route, routes: {routes:?} }}\n")
}

/// The block of a gateway that knows one server of each of the `others`. `more` is in the block.
pub(crate) fn gateway(name: &str, others: &[(&str, &Node)], more: &str) -> String {
    let entry = |(name, node): &(&str, &Node)| {
        format!("{{ name: {name}, url: {:?} }}", node.url(Port::Gateway, ""))
    };
    let others = others.iter().map(entry).collect::<Vec<_>>().join(",");
    format!("gateway {{ name: {name}, @gateway, gateways: [{others}]\n{more} }}\n")
}

/// The clusters `east` and `west`, of one server each. Both have `more`.
pub(crate) fn regions(brands: [Brand; 2], more: &str) -> [Node; 2] {
    let east = Node::start(brands[0], "e", &(gateway("east", &[], "") + more));
    let config = gateway("west", &[("east", &east)], "") + more;
    [east, Node::start(brands[1], "w", &config)]
}

/// The server's certificate is good for both ends of a link.
pub(crate) fn certificates() -> Certificates {
    let names = ["localhost", "127.0.0.1"].map(str::to_owned);
    let mut params = CertificateParams::new(names).expect("valid names");
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let certificates = Certificates::create();
    certificates.issue("server", &params);
    certificates
}

/// The login of a user whose password is `p`.
pub(crate) fn user(name: &str) -> String {
    format!(r#","user":"{name}","pass":"p""#)
}

/// Each subscription may name a queue group, and is its own id.
pub(crate) fn subscribed(mut client: ApiClient, subscriptions: &[&str]) -> ApiClient {
    for subscription in subscriptions {
        let line = format!("SUB {subscription} {}\r\n", subscription.replace(' ', "/"));
        client.raw.send(line.as_bytes()).expect("the server reads");
    }
    client.raw.sync().expect("the server answers");
    client
}

/// Waits until one of the servers logs a text.
#[track_caller]
pub(crate) fn await_log(nodes: &[&Node], text: &str) {
    let has_it = |node: &&Node| node.log().to_lowercase().contains(&text.to_lowercase());
    eventually("the log says it", || {
        require(nodes.iter().any(has_it), text)
    });
}

fn unique(prefix: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("{prefix}.{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Waits until `from` knows what the clients of `to` have subscribed to.
#[track_caller]
pub(crate) fn settle(from: &Node, to: &Node) {
    let is_settled = settle_clients(from.client(), to.client());
    assert!(is_settled, "nothing goes from {} to {}", from.name, to.name);
}

/// The same in the account of a user.
#[track_caller]
pub(crate) fn settle_as(name: &str, from: &Node, to: &Node) {
    let is_settled = settle_clients(from.client_of(name), to.client_of(name));
    assert!(is_settled, "nothing goes from {} to {}", from.name, to.name);
}

/// The same for the servers and accounts of two clients. Returns whether messages pass.
pub(crate) fn settle_clients(mut publisher: ApiClient, mut subscriber: ApiClient) -> bool {
    // A new link lists subscriptions in any order. Later ones follow that list.
    (0..2).all(|_| {
        let subject = unique("settle");
        subscriber.listen(&subject);
        wait_until(LONG, || {
            publisher.raw.publish(&subject, b"");
            let mut arrived = std::iter::from_fn(|| subscriber.next_within(MOMENT));
            arrived.any(|message| message.subject == subject)
        })
    })
}

/// [`settle`] between all of these, in both directions.
#[track_caller]
pub(crate) fn settle_all(nodes: &[&Node]) {
    for from in nodes {
        for to in nodes.iter().filter(|to| to.name != from.name) {
            settle(from, to);
        }
    }
}

/// The messages of a client up to one to `last`.
pub(crate) fn until_last(client: &mut ApiClient) -> Vec<Message> {
    std::iter::from_fn(|| Some(client.next()).filter(|one| one.subject != "last")).collect()
}

/// Publishes to `subjects` on one server. Returns the subjects that come to the subscriptions on
/// another one. `settle.>` and `last` must pass.
#[track_caller]
pub(crate) fn passing(from: &Node, subjects: &[&str], to: &Node, wanted: &[&str]) -> Vec<String> {
    let mut subscriber = to.subscriber(&[wanted, &["last"]].concat());
    settle(from, to);
    let mut publisher = from.client();
    for subject in subjects.iter().chain(&["last"]) {
        publisher.raw.publish(subject, b"");
    }
    let messages = until_last(&mut subscriber).into_iter();
    messages.map(|message| message.subject).collect()
}

/// Checks that a message of each server comes to each one once, and that each answers each.
pub(crate) fn check_all_reach_all(nodes: &[&Node]) {
    let own = |node: &&Node| node.subscriber(&["all.*", &format!("ask.{}", node.name)]);
    let mut clients: Vec<ApiClient> = nodes.iter().map(own).collect();
    settle_all(nodes);
    let large: Vec<u8> = (0..100_000_u32)
        .map(|it| it.wrapping_mul(it).to_le_bytes()[1])
        .collect();
    for (from, node) in nodes.iter().enumerate() {
        let subject = format!("all.{}", node.name);
        clients[from].send(&subject, "", &["Color: red"], b"small");
        clients[from].send(&subject, "", &[], &large);
        for client in &mut clients {
            let first = client.next();
            let second = client.next();
            assert_eq!([&first.subject, &second.subject], [&subject; 2]);
            assert_eq!(first.body, b"NATS/1.0\r\nColor: red\r\n\r\nsmall");
            assert!(second.body == large);
        }
        for (to, other) in nodes.iter().enumerate() {
            let asked = format!("ask.{}", other.name);
            let reply = format!("ask.{}", node.name);
            clients[from].send(&asked, &reply, &[], b"?");
            let request = clients[to].next();
            assert_eq!((&request.reply, &request.body[..]), (&reply, &b"?"[..]));
            clients[to].send(&request.reply, "", &[], b"!");
            assert_eq!(clients[from].next().body, b"!");
        }
    }
}

/// Publishes to `work`, whose members also have `last`. Returns how many messages each one gets.
#[track_caller]
pub(crate) fn shares(from: &Node, members: &mut [ApiClient]) -> Vec<usize> {
    let mut publisher = from.client();
    let mut counts = vec![0; members.len()];
    (0..WORK).for_each(|_| publisher.raw.publish("work", b""));
    // In a cluster of leaf nodes, they may take other ways than the last message.
    wait_until(LONG, || {
        for (member, count) in members.iter_mut().zip(&mut counts) {
            *count += std::iter::from_fn(|| member.next_within(MOMENT)).count();
        }
        counts.iter().sum::<usize>() >= WORK
    });
    publisher.raw.publish("last", b"");
    for (member, count) in members.iter_mut().zip(&mut counts) {
        *count += until_last(member).len();
    }
    assert_eq!(
        counts.iter().sum::<usize>(),
        WORK,
        "from {}: {counts:?}",
        from.name
    );
    counts
}

/// The messages of [`shares`].
pub(crate) const WORK: usize = 30;
/// The subscriptions of a member for [`shares`].
pub(crate) const MEMBER: &[&str] = &["work q", "last"];
