//! With `strict_compatibility` and our features turned on, no answer, advisory or page has a key
//! that nats-server's lacks, and configurations come back as from nats-server.

use crate::links::nodes::{Brand, Node, Port, cluster, dialling, gateway, settle, user};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::tokens::{credentials, free, token, unlimited};
use crate::support::{Folder, RawClient};
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Keys of nats-server that it leaves out while they are zero, which depends on the moment.
const AT_TIMES: &[&str] = &[
    "lag",
    "last_active",
    "pending",
    "rtt",
    "subscriptions_list",
    "cpu",
    "active",
    "seq",
];
const PAGES: &[&str] = &[
    "/varz",
    "/connz?auth=1&subs=detail",
    "/subsz?subs=1",
    "/accountz",
    "/accstatz?unused=1",
    "/healthz?details=1",
    "/jsz?accounts=1&streams=1&consumers=1&config=1&raft=1",
    "/routez",
    "/leafz",
    "/gatewayz",
    "/raftz",
    "/debug/vars",
];
const OF_SERVERS: &[&str] = &[
    "VARZ", "CONNZ", "ROUTEZ", "GATEWAYZ", "LEAFZ", "JSZ", "STATSZ", "RAFTZ",
];

/// All that one brand has said.
#[derive(Default)]
struct Said {
    /// Each key with its origin, and the keys that lead to it.
    keys: BTreeSet<String>,
    configs: BTreeMap<String, Value>,
}

impl Said {
    fn add(&mut self, place: &str, value: &Value) {
        match value {
            Value::Array(all) => all.iter().for_each(|it| self.add(place, it)),
            Value::Object(fields) => {
                // The keys of these are paths, accounts and peers.
                let has_names = ["http_req_stats", "/raftz", "RAFTZ data", " peers"];
                let has_names = has_names.iter().any(|it| place.ends_with(it));
                for (key, value) in fields.iter().filter(|it| !AT_TIMES.contains(&&**it.0)) {
                    let place = format!("{place} {}", if has_names { "*" } else { key });
                    self.add(&place, value);
                    self.keys.insert(place);
                }
            }
            _ => {}
        }
    }

    fn ask(&mut self, client: &mut ApiClient, request: &str, body: &Value) {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let answer = client.must(request, &body);
        self.add(request, &answer);
        for pointer in ["/config", "/streams/0/config", "/consumers/0/config"] {
            let config = answer.pointer(pointer).cloned();
            self.configs
                .extend(config.map(|it| (request.to_owned(), it)));
        }
    }
}

/// The accounts of all servers, and how clients and a leaf node log in.
struct Logins {
    config: String,
    account: String,
    user: String,
    system: String,
    /// The part of a URL, and of a remote.
    leaf: [String; 2],
    _folder: Folder,
}

impl Logins {
    fn with_passwords() -> Logins {
        Logins {
            config: "system_account: SYS, accounts { SYS { users: [{ user: sys, password: p }] }
                APP { jetstream: enabled, users: [{ user: app, password: p }] } }"
                .to_owned(),
            account: "APP".to_owned(),
            user: user("app"),
            system: user("sys"),
            leaf: ["app:p@".to_owned(), String::new()],
            _folder: Folder::create().expect("a folder"),
        }
    }

    fn with_an_operator_and_tiers() -> Logins {
        let operator = KeyPair::new_operator();
        let [system, account] = [(); 2].map(|()| KeyPair::new_account());
        let of = |account, limits| {
            token(
                &operator,
                account,
                "account",
                json!({"limits": limits}),
                json!({"name": "shop"}),
            )
        };
        let mut tiered = unlimited();
        let tier =
            json!({"disk_storage": 1 << 26, "mem_storage": 1 << 20, "streams": -1, "consumer": -1});
        tiered["tiered_limits"] = json!({"R1": tier, "R3": tier});
        let config = format!(
            "operator: {}\nsystem_account: {1}\nresolver: MEMORY\nresolver_preload {{ {1}: {2}, {3}: {4} }}",
            token(&operator, &operator, "operator", json!({}), json!({})),
            system.public_key(),
            of(&system, unlimited()),
            account.public_key(),
            of(&account, tiered),
        );
        let key = KeyPair::new_user();
        let mut claims = free();
        claims["bearer_token"] = json!(true);
        let of_user = |account| token(account, &key, "user", claims.clone(), json!({}));
        let folder = Folder::create().expect("a folder");
        let file = folder.path().join("leaf.creds");
        std::fs::write(&file, credentials(&of_user(&account), &key)).expect("a file");
        Logins {
            config,
            account: account.public_key(),
            user: format!(r#","jwt":"{}""#, of_user(&account)),
            system: format!(r#","jwt":"{}""#, of_user(&system)),
            leaf: [String::new(), format!("credentials: {file:?}")],
            _folder: folder,
        }
    }
}

/// A cluster of so many servers with a gateway and a leaf node, and then these two.
fn start(brand: Brand, logins: &Logins, size: usize) -> Vec<Node> {
    let mut nodes: Vec<_> = (0..size)
        .map(|it| Node::plan(brand, &format!("s{it}")))
        .collect();
    let (strict, features) = match brand {
        Brand::Trunkline(_) => (
            "strict_compatibility: true",
            "durability: written, consistent_reads: true",
        ),
        _ => ("", ""),
    };
    let routes = if size > 1 {
        cluster("east", &nodes) + &gateway("east", &[], "")
    } else {
        String::new()
    };
    for node in &mut nodes {
        node.login.clone_from(&logins.user);
        node.run(&format!(
            "{strict}\n{routes}{}\njetstream {{ @store\n{features} }}\nleafnodes {{ @leaf }}
            mqtt {{ @mqtt }}\nwebsocket {{ @websocket, no_tls: true }}",
            logins.config
        ));
    }
    for node in &nodes {
        eventually("it is healthy", || {
            require(node.page("/healthz")["status"] == "ok", "")
        });
    }
    let url = nodes[0].url(Port::Leaf, &logins.leaf[0]);
    nodes.push(Node::start(brand, "leaf", &dialling(&url, &logins.leaf[1])));
    if size > 1 {
        let config = gateway("west", &[("east", &nodes[0])], "") + &logins.config;
        let mut west = Node::start(brand, "w", &config);
        west.login.clone_from(&logins.user);
        nodes.push(west);
    }
    for other in &nodes[1..] {
        settle(other, &nodes[0]);
        settle(&nodes[0], other);
    }
    nodes
}

fn use_streams(said: &mut Said, client: &mut ApiClient, replicas: usize) {
    let start = "2020-01-05T09:00:00.25+01:00";
    let settings = json!({"trunkline.keep_last": "true", "trunkline.durability": "written", "trunkline.misspelt": "1"});
    let mut stream =
        json!({"name": "A", "subjects": ["a.>"], "num_replicas": replicas, "metadata": settings});
    said.ask(client, "STREAM.CREATE.A", &stream);
    stream["metadata"] = json!({"trunkline.consistent_reads": "true"});
    said.ask(client, "STREAM.UPDATE.A", &stream);
    let origin = json!({"name": "A", "opt_start_time": start});
    said.ask(
        client,
        "STREAM.CREATE.M",
        &json!({"name": "M", "mirror": origin}),
    );
    said.ask(
        client,
        "STREAM.CREATE.S",
        &json!({"name": "S", "sources": [origin]}),
    );
    let settings = json!({"trunkline.order_by": "a.*", "trunkline.dead_letter_subject": "dead", "trunkline.misspelt": "1"});
    let config = json!({"durable_name": "c", "ack_policy": "explicit", "metadata": settings,
        "deliver_policy": "by_start_time", "opt_start_time": start,
        "pause_until": "2020-01-05T09:00:00-09:30"});
    said.ask(
        client,
        "CONSUMER.CREATE.A.c",
        &json!({"stream_name": "A", "config": config}),
    );
    for _ in 0..3 {
        said.add("ack", &client.store("a.1", b"x"));
    }
    client.fetch("A", "c", 3, Duration::from_millis(300));
    for request in [
        "INFO",
        "STREAM.INFO.A",
        "STREAM.NAMES",
        "STREAM.LIST",
        "CONSUMER.INFO.A.c",
        "CONSUMER.NAMES.A",
        "CONSUMER.LIST.A",
    ] {
        said.ask(client, request, &Value::Null);
    }
    said.ask(client, "STREAM.MSG.GET.A", &json!({"seq": 1}));
}

fn end_streams(said: &mut Said, client: &mut ApiClient) {
    said.ask(client, "CONSUMER.RESET.A.c", &Value::Null);
    said.ask(
        client,
        "CONSUMER.PAUSE.A.c",
        &json!({"pause_until": "2200-01-05T09:00:00+01:00"}),
    );
    said.ask(
        client,
        "STREAM.SNAPSHOT.A",
        &json!({"deliver_subject": "nobody"}),
    );
    said.ask(client, "STREAM.MSG.DELETE.A", &json!({"seq": 3}));
    for request in ["STREAM.PURGE.A", "CONSUMER.DELETE.A.c", "STREAM.DELETE.S"] {
        said.ask(client, request, &Value::Null);
    }
}

fn hear(brand: Brand, logins: &Logins, size: usize) -> Said {
    let nodes = start(brand, logins, size);
    let mut said = Said::default();
    let mut raw = RawClient::connect(nodes[0].server().address()).expect("a connection");
    let mut info: Value = serde_json::from_slice(&raw.line().expect("INFO")[5..]).expect("JSON");
    // nats-server omits this key unless it was built from a Git checkout, as its releases are.
    info["git_commit"] = json!("any");
    said.add("greeting", &info);
    let mut system = ApiClient::join(nodes[0].server(), &logins.system);
    system.listen("$SYS.ACCOUNT.*.*");
    system.raw.sync().expect("the server answers");
    let mut listener = nodes[0].subscriber(&["$JS.EVENT.>"]);
    let mut client = nodes[0].client();
    use_streams(&mut said, &mut client, size);
    for node in &nodes[..size] {
        for page in PAGES.iter().filter(|it| size > 1 || **it != "/raftz") {
            said.add(page, &node.page(page));
        }
        let id = node.page("/varz")["server_id"].take();
        for name in OF_SERVERS {
            let subject = format!("$SYS.REQ.SERVER.{}.{name}", id.as_str().expect("an id"));
            let body = br#"{"accounts":true,"streams":true,"consumer":true,"config":true}"#;
            said.add(name, &system.request(&subject, &[], body).json());
        }
    }
    if size > 1 {
        // A dropped setting is the only status that the catalog stores.
        let mut stream = json!({"name": "D", "metadata": {"trunkline.keep_last": "true"}});
        said.ask(&mut client, "STREAM.CREATE.D", &stream);
        stream["metadata"].take();
        said.ask(&mut client, "STREAM.UPDATE.D", &stream);
        let leader = client.must("STREAM.INFO.D", "")["cluster"]["leader"].take();
        let mut operator = ApiClient::join(nodes[0].server(), &logins.system);
        let request = format!("ACCOUNT.STREAM.MOVE.{}.D", logins.account);
        let answer = operator.must(&request, &json!({"server": leader}).to_string());
        said.add("move", &answer["config"]);
    }
    end_streams(&mut said, &mut client);
    drop(client);
    for client in [&mut listener, &mut system] {
        while let Some(event) = client.next_within(Duration::from_millis(500)) {
            let event = event.json();
            said.add(event["type"].as_str().expect("a type"), &event);
        }
    }
    said
}

fn compare(logins: &Logins, size: usize) {
    let [ours, theirs] = std::thread::scope(|scope| {
        let both = [Brand::Trunkline(2), Brand::NatsServer];
        let both = both.map(|brand| scope.spawn(move || hear(brand, logins, size)));
        both.map(|it| it.join().expect("it has no fault"))
    });
    // The kinds of events depend on the moment, and ours have a type of their own.
    let is_compared = |key: &&String| {
        let origin = key.split(' ').next().unwrap_or_default();
        !origin.starts_with("io.") || theirs.keys.contains(&format!("{origin} type"))
    };
    let added: Vec<_> = ours
        .keys
        .difference(&theirs.keys)
        .filter(is_compared)
        .collect();
    assert!(added.is_empty(), "{added:#?}");
    assert!(ours.keys.len() > 1000, "{}", ours.keys.len());
    for (request, config) in &ours.configs {
        assert_eq!(*config, theirs.configs[request], "{request}");
    }
}

#[test]
fn one_server_adds_nothing() {
    compare(&Logins::with_passwords(), 1);
}

#[test]
fn a_cluster_with_a_gateway_adds_nothing_to_nats_server() {
    compare(&Logins::with_passwords(), 3);
}

#[test]
fn a_cluster_with_an_operator_and_tiers_adds_nothing_to_nats_server() {
    compare(&Logins::with_an_operator_and_tiers(), 3);
}
