//! Leaf nodes and gateways on the pages, in the metrics and on the dashboard.

use super::metrics::{families, samples};
use super::parity::compare;
pub(crate) use crate::links::mesh::page;
use crate::support::cluster::{PATIENCE, eventually, require};
use crate::support::{ClosedPort, Launch, RawClient, Server};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::SocketAddr;

pub(crate) const ACCOUNTS: &str = "
accounts {
  A { users: [ {user: a, password: secret} ] }
  SYS { users: [ {user: sys, password: secret} ] }
}
system_account: SYS
authorization { timeout: 60 }
";

/// Fields that only Trunkline has, and those that depend on the run or count the servers' own
/// subscriptions.
const LEFT_OUT: &[&str] = &[
    "dropped_msgs",
    "pending_size",
    "remote_version",
    "shard",
    "id",
    "urls",
    "compression",
    "subscriptions",
    "num_subs",
    "num_subscriptions",
    "sublist_stats",
];

/// The server `hub` of the cluster `east`, the server `far` of the cluster `west`, and `shop`,
/// which is a leaf node of `hub` in both accounts.
pub(crate) struct Scene {
    pub(crate) hub: Server,
    pub(crate) far: Server,
    pub(crate) shop: Server,
    _ports: [ClosedPort; 3],
}

impl Scene {
    /// Returns when all links are there.
    pub(crate) fn set(launches: [Launch; 3]) -> Scene {
        let [hub, far, shop] = launches;
        let ports = [(); 3].map(|()| ClosedPort::reserve());
        let [leafs, east, west] = ports.each_ref().map(ClosedPort::address);
        let far = start(
            far,
            "far",
            &format!("gateway {{ name: west, listen: \"{west}\" }}"),
        );
        let of_hub = format!(
            "leafnodes {{ listen: \"{leafs}\" }}\n\
             gateway {{ name: east, listen: \"{east}\", gateways: [ {{name: west, url: \"nats://{west}\"}} ] }}"
        );
        let hub = start(hub, "hub", &of_hub);
        eventually("the port is open", || {
            RawClient::connect(leafs).map_err(|why| why.to_string())
        });
        let shop = start(shop, "shop", &remotes(leafs));
        for server in [&hub, &shop] {
            await_page(server, "/leafz", |page| page["leafnodes"] == 2);
        }
        for (server, other) in [(&hub, "west"), (&far, "east")] {
            await_page(server, "/gatewayz", |page| {
                page["outbound_gateways"][other].is_object()
                    && page["inbound_gateways"][other].is_array()
            });
        }
        Scene {
            hub,
            far,
            shop,
            _ports: ports,
        }
    }

    pub(crate) fn of_trunklines() -> Scene {
        Scene::set([2, 1, 1].map(Launch::trunkline))
    }

    /// A client of `hub` sends three messages to a client at each end, and gets one from each.
    fn talk(&self) -> [RawClient; 3] {
        let mut clients = [&self.hub, &self.far, &self.shop].map(|server| join(server, "a"));
        let [hub, far, shop] = &mut clients;
        hub.subscribe("to.hub");
        far.subscribe("news");
        shop.send(b"SUB news workers 1\r\n").expect("it reads");
        for (server, path, subject) in [
            (&self.hub, "/leafz?subs=1&acc=A", "news"),
            (&self.hub, "/gatewayz?subs=1&acc_name=A", "news"),
            (&self.shop, "/leafz?subs=1&acc=A", "to.hub"),
            (&self.far, "/gatewayz?subs=1&acc_name=A", "to.hub"),
        ] {
            await_page(server, path, |page| {
                page.to_string().contains(&format!("{subject:?}"))
            });
        }
        for _ in 0..3 {
            hub.publish("news", b"12345");
            for one in [&mut *far, &mut *shop] {
                assert_eq!(one.message().expect("a message").body, b"12345");
            }
        }
        for one in [far, shop] {
            one.publish("to.hub", b"12");
            assert_eq!(hub.message().expect("a message").body, b"12");
        }
        clients
    }
}

pub(crate) fn remotes(hub: SocketAddr) -> String {
    format!(
        "leafnodes {{ remotes: [\n\
           {{url: \"nats://a:secret@{hub}\", account: A, deny_imports: [private]}}\n\
           {{url: \"nats://sys:secret@{hub}\", account: SYS}}\n] }}"
    )
}

pub(crate) fn start(launch: Launch, name: &str, config: &str) -> Server {
    let config = format!("server_name: {name}\n{ACCOUNTS}{config}");
    let launch = launch.flags(["-m", "-1"]).config_line(&config);
    launch.start().expect("the server starts")
}

pub(crate) fn join(server: &Server, user: &str) -> RawClient {
    let connect = json!({"verbose": false, "user": user, "pass": "secret"});
    let mut client = server.join(&connect.to_string());
    client.patience(PATIENCE);
    client
}

#[track_caller]
pub(crate) fn await_page(server: &Server, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(path, || {
        let page = page(server, path);
        require(holds(&page), page)
    })
}

/// A hub, and its port for leaf nodes.
fn hub_alone(config: &str) -> (Server, ClosedPort) {
    let port = ClosedPort::reserve();
    let config = format!(
        "{config}\nleafnodes {{ listen: \"{}\", authorization {{ timeout: 60 }} }}",
        port.address()
    );
    (start(Launch::trunkline(2), "hub", &config), port)
}

/// A leaf node in the account `A` that reads nothing after its login.
fn pose_as_leaf(port: &ClosedPort, name: &str) -> RawClient {
    let mut leaf = RawClient::connect(port.address()).expect("a port");
    leaf.patience(PATIENCE).line().expect("the first INFO");
    let connect = json!({"server_id": name, "name": name, "user": "a", "pass": "secret"});
    leaf.send(format!("CONNECT {connect}\r\n").as_bytes())
        .expect("it reads");
    assert!(leaf.line().expect("an answer").starts_with(b"INFO"));
    leaf
}

/// Removes what cannot be equal, and the subscriptions of the servers themselves.
fn comparable(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !LEFT_OUT.contains(&name.as_str()));
            if fields.contains_key("sid") {
                // Trunkline counts no messages for the subscriptions of links.
                fields.remove("msgs");
            }
            if fields.get("kind").is_some_and(|kind| kind == "Gateway") {
                // Its name is the id of a server, and the system account has traffic.
                for name in ["name", "in_msgs", "out_msgs", "in_bytes", "out_bytes"] {
                    fields[name] = json!(fields[name].is_string());
                }
            }
            fields.values_mut().for_each(comparable);
        }
        Value::Array(list) => {
            let subject = |one: &Value| {
                one.get("subject")
                    .unwrap_or(one)
                    .as_str()
                    .map(str::to_owned)
            };
            list.retain(|one| !subject(one).is_some_and(|subject| subject.starts_with(['$', '_'])));
            list.iter_mut().for_each(comparable);
        }
        _ => {}
    }
}

#[test]
fn the_pages_are_those_of_nats_server() {
    let nats_server = |()| Launch::nats_server().expect("nats-server is installed");
    let scenes = [Scene::of_trunklines(), Scene::set([(); 3].map(nats_server))];
    let _clients = scenes.each_ref().map(Scene::talk);
    let pages = |scene: &Scene| {
        let hub = &scene.hub;
        let far = &scene.far;
        let shop = &scene.shop;
        let mut all = json!({});
        for (name, server, path) in [
            ("hub", hub, "/leafz?acc=A&subs=1"),
            ("shop", shop, "/leafz?acc=A"),
            ("hub", hub, "/leafz?acc=nobody"),
            ("far", far, "/leafz"),
            ("hub", hub, "/gatewayz"),
            ("hub", hub, "/gatewayz?acc_name=A&subs=1"),
            ("hub", hub, "/gatewayz?acc_name=A&subs=detail&gw_name=west"),
            ("hub", hub, "/gatewayz?acc_name=nobody&accs=1"),
            ("hub", hub, "/gatewayz?gw_name=nowhere"),
            ("far", far, "/gatewayz?subs=1"),
            ("hub", hub, "/routez"),
            ("hub", hub, "/connz?acc=A&auth=1&subs=detail"),
        ] {
            all[format!("{name}{path}")] = page(server, path);
        }
        for (name, server) in [("hub", hub), ("far", far), ("shop", shop)] {
            let mut varz = page(server, "/varz");
            for field in [
                "cluster",
                "leaf",
                "gateway",
                "leafnodes",
                "routes",
                "remotes",
                "connections",
                "total_connections",
            ] {
                all[name][field] = varz[field].take();
            }
            let stats = page(server, "/accstatz")["account_statz"].take();
            let mut stats = stats.as_array().into_iter().flatten();
            all[name]["accstatz"] = json!(stats.find(|one| one["acc"] == "A"));
            let detail = &page(server, "/accountz?acc=A")["account_detail"];
            all[name]["accountz"] =
                json!([detail["leafnode_connections"], detail["client_connections"]]);
        }
        comparable(&mut all);
        all
    };
    eventually("the pages are equal", || {
        let [ours, theirs] = scenes.each_ref().map(pages);
        let mut faults = Vec::new();
        compare("", &ours, &theirs, &mut faults);
        require(faults.is_empty(), faults.join("\n"))
    });
}

#[test]
fn metrics_and_the_dashboard_show_the_traffic_of_links() {
    let scene = Scene::of_trunklines();
    let _clients = scene.talk();
    // On a busy machine, this gauge can lag behind the link.
    let samples = crate::support::cluster::eventually("the gateway is up", || {
        let all = samples(&scene.hub);
        let is_down = |(key, value): (&String, &f64)| {
            key.starts_with("trunkline_gateway_up{")
                && key.contains("gateway=\"west\"")
                && *value < 1.0
        };
        if all.iter().any(is_down) {
            Err("it is down".to_owned())
        } else {
            Ok(all)
        }
    });
    let of = |name: &str, label: &str| {
        let is_it = |(key, _): &(&String, &f64)| {
            key.starts_with(&format!("{name}{{")) && key.contains(label)
        };
        *samples
            .iter()
            .find(is_it)
            .unwrap_or_else(|| panic!("no {name}"))
            .1
    };
    for (name, label, value) in [
        ("gnatsd_leafz_conn_nodes_total", "", 2.0),
        ("gnatsd_leafz_conn_out_bytes", "account=\"A\"", 15.0),
        ("gnatsd_leafz_conn_in_msgs", "account=\"A\"", 1.0),
        (
            "gnatsd_gatewayz_outbound_gateway_configured",
            "gateway_name=\"east\"",
            1.0,
        ),
        (
            "gnatsd_gatewayz_inbound_gateway_configured",
            "remote_gateway_name=\"west\"",
            0.0,
        ),
        ("gnatsd_accstatz_leaf_nodes", "account=\"A\"", 1.0),
        ("gnatsd_routez_num_routes", "", 0.0),
        ("trunkline_gateway_up", "gateway=\"west\"", 1.0),
    ] {
        assert_eq!(of(name, label), value, "{name}");
    }
    assert!(of("gnatsd_gatewayz_outbound_gateway_conn_out_bytes", "west") >= 15.0);
    assert!(!families(&samples).contains("trunkline_link_pending_bytes"));
    let edges = page(&scene.hub, "/dashboard/edges");
    let links = edges["links"].as_array().expect("a list");
    let kinds: BTreeSet<&str> = links
        .iter()
        .filter_map(|one| one["kind"].as_str())
        .collect();
    assert_eq!(kinds, ["gateway in", "gateway out", "leaf node"].into());
    assert!(
        links
            .iter()
            .any(|one| one["account"] == "A" && one["out_msgs"] == 3)
    );
}

#[test]
fn the_totals_of_a_server_count_each_message_once() {
    let (hub, port) = hub_alone("");
    let mut leaf = pose_as_leaf(&port, "shop");
    let mut client = join(&hub, "a");
    client.subscribe("up");
    leaf.send(b"LS+ down\r\nLMSG up 2\r\nab\r\n")
        .expect("it reads");
    client.message().expect("a message");
    await_page(&hub, "/connz?acc=A&filter_subject=down", |page| {
        page["num_connections"] == 1
    });
    client.publish_and_sync("down", b"abc");
    let names = [
        "in_msgs",
        "in_bytes",
        "out_msgs",
        "out_bytes",
        "in_client_bytes",
        "out_client_bytes",
        "connections",
    ];
    let are_right =
        |varz: &Value| names.map(|name| varz[name].as_u64()) == [2, 5, 2, 5, 3, 2, 1].map(Some);
    await_page(&hub, "/varz", are_right);
    drop(leaf);
    let closed = await_page(&hub, "/connz?state=closed", |page| page["total"] == 1);
    let closed = &closed["connections"][0];
    assert_eq!(
        json!([closed["kind"], closed["in_bytes"], closed["out_bytes"]]),
        json!(["Leafnode", 2, 3])
    );
    await_page(&hub, "/varz", |varz| {
        are_right(varz) && varz["leafnodes"] == 0
    });
    let account = &page(&hub, "/accstatz")["account_statz"][0];
    assert_eq!(
        [
            &account["sent"]["bytes"],
            &account["sent"]["leafs"]["bytes"]
        ],
        [5, 3]
    );
}

#[test]
fn a_leaf_node_that_does_not_read_counts_as_slow() {
    let (hub, port) = hub_alone("write_deadline: \"200ms\"");
    let mut leaf = pose_as_leaf(&port, "shop");
    let mut client = join(&hub, "a");
    leaf.send(b"LS+ down\r\n").expect("it reads");
    let varz = eventually("it is closed", || {
        client.publish_and_sync("down", &vec![b'x'; 1 << 20]);
        let varz = page(&hub, "/varz");
        require(varz["slow_consumers"] == 1, varz)
    });
    assert_eq!(
        varz["slow_consumer_stats"],
        json!({"clients": 0, "routes": 0, "gateways": 0, "leafs": 1})
    );
}

#[test]
fn expensive_long_lists_have_each_leaf_node_and_each_subscription_once() {
    const SUBSCRIPTIONS: usize = 3000;
    const NAME: &str = "\"} 1\n<b>\\";
    let (hub, port) = hub_alone("");
    let mut leafs: Vec<RawClient> = (0..300)
        .map(|number| pose_as_leaf(&port, &format!("{NAME}{number}")))
        .collect();
    let lines: String = (0..SUBSCRIPTIONS)
        .map(|number| format!("LS+ s.{number}\r\n"))
        .collect();
    leafs[7].send(lines.as_bytes()).expect("it reads");
    let leafz = await_page(&hub, "/leafz?subs=1", |page| {
        page["leafs"][7]["subscriptions"] == SUBSCRIPTIONS
    });
    let entries = leafz["leafs"].as_array().expect("a list");
    assert_eq!(entries.len(), leafs.len());
    for (number, entry) in entries.iter().enumerate() {
        assert_eq!(entry["name"], format!("{NAME}{number}"));
    }
    let listed = entries[7]["subscriptions_list"].as_array().expect("a list");
    let different: BTreeSet<&str> = listed.iter().filter_map(Value::as_str).collect();
    assert_eq!([listed.len(), different.len()], [SUBSCRIPTIONS; 2]);
    let samples = samples(&hub);
    assert_eq!(
        samples
            .keys()
            .filter(|name| name.starts_with("gnatsd_leafz_info"))
            .count(),
        leafs.len()
    );
    let edges = page(&hub, "/dashboard/edges");
    assert_eq!(
        (&edges["leafs"], edges["links"].as_array().map(Vec::len)),
        (&json!(300), Some(50))
    );
}

#[test]
fn what_is_down_is_shown_with_its_reason() {
    let (hub, port) = hub_alone("");
    let leafs = port.address();
    let nobody = ClosedPort::take();
    let config = format!(
        "{}\ngateway {{ name: east, listen: \"127.0.0.1:-1\", gateways: [ {{name: west, url: \"nats://g:secret@{}\"}} ] }}",
        remotes(leafs).replace("account: A", "account: A, disabled: true"),
        nobody.address()
    );
    let shop = start(Launch::trunkline(1), "shop", &config);
    await_page(&shop, "/leafz", |page| {
        page["leafnodes"] == 1 && page["remotes_down"].is_null()
    });
    drop(hub);
    let has_failed = |down: &Value| {
        down["attempts"].as_u64() > Some(0)
            && down["next_try"].is_string()
            && down["error"]
                .as_str()
                .is_some_and(|why| why.contains("refused"))
    };
    let leafz = await_page(&shop, "/leafz", |page| has_failed(&page["remotes_down"][0]));
    let down = &leafz["remotes_down"][0];
    assert_eq!(
        json!([down["account"], down["urls"]]),
        json!(["SYS", [leafs]])
    );
    assert!(page(&shop, "/leafz?acc=A")["remotes_down"].is_null());
    let gatewayz = await_page(&shop, "/gatewayz", |page| {
        has_failed(&page["gateways_down"][0])
    });
    assert_eq!(gatewayz["gateways_down"][0]["name"], "west");
    assert_eq!(page(&shop, "/dashboard/edges")["down_total"], 2);
    let samples = samples(&shop);
    assert_eq!(samples["trunkline_gateway_up{gateway=\"west\"}"], 0.0);
    assert_eq!(
        samples[&format!("trunkline_leaf_remote_up{{account=\"SYS\",url=\"{leafs}\"}}")],
        0.0
    );
    for path in ["/varz", "/leafz", "/gatewayz", "/dashboard/edges"] {
        assert!(!page(&shop, path).to_string().contains("secret"), "{path}");
    }
    assert_eq!(page(&shop, "/healthz?mesh=1")["status"], "ok");
}
