//! JetStream across gateways: one catalog, and each stream in one cluster.

use super::domains::{await_copy, use_streams};
use crate::links::nodes::Brand::{self, NatsServer, Trunkline};
use crate::links::nodes::{
    Node, PAIRS, Port, await_log, cluster, dialling, each, gateway, settle_all,
};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::{Folder, Launch, wait_until};
use serde_json::{Value, json};
use std::time::Duration;

const JETSTREAM: &str = "jetstream { @store, domain: world }, system_account: \"$SYS\"
    accounts { \"$SYS\" { users: [{ user: sys, password: p }] } }\n";

fn planned<const N: usize>(brand: Brand, prefix: &str) -> [Node; N] {
    std::array::from_fn(|index| Node::plan(brand, &format!("{prefix}{index}")))
}

/// Starts a cluster with JetStream that knows one server of another one.
fn run(name: &str, nodes: &mut [Node], other: (&str, &Node), more: &str) {
    let config = cluster(name, nodes) + &gateway(name, &[other], "") + JETSTREAM + more;
    nodes.iter_mut().for_each(|node| node.run(&config));
}

/// Waits until these are the healthy servers of one catalog. Returns the name of its leader.
fn await_catalog(nodes: &[&Node]) -> String {
    eventually("all have one catalog", || {
        let views = nodes
            .iter()
            .map(|it| it.page("/jsz")["meta_cluster"].take());
        let views: Vec<Value> = views.collect();
        let leader = views[0]["leader"].as_str().unwrap_or_default().to_owned();
        let agrees = |view: &Value| view["leader"] == leader && view["cluster_size"] == nodes.len();
        let is_healthy = |node: &&Node| node.page("/healthz")["status"] == "ok";
        let is_one = views.iter().all(agrees) && nodes.iter().all(is_healthy);
        require(is_one, Value::from(views)).map(|_| leader)
    })
}

/// Waits until a stream is at rest on so many servers, all of this cluster.
#[track_caller]
fn await_place(client: &mut ApiClient, stream: &str, name: &str, replicas: usize) {
    eventually(&format!("{stream} is in {name}"), || {
        // A request can be lost while the stream changes its leader.
        let subject = format!("$JS.API.STREAM.INFO.{stream}");
        let answer = client.try_request(&subject, Duration::from_secs(5));
        let cluster = answer?.json()["cluster"].take();
        let others = cluster["replicas"].as_array().into_iter().flatten();
        let servers: Vec<_> = others
            .map(|it| &it["name"])
            .chain([&cluster["leader"]])
            .collect();
        let is_inside =
            |server: &&Value| server.as_str().is_some_and(|it| it.starts_with(&name[..1]));
        let is_there = servers.len() == replicas && servers.iter().all(is_inside);
        require(
            is_there && cluster["name"] == name && cluster["desired"].is_null(),
            &cluster,
        )
        .map(drop)
    });
}

/// Each cluster alone is a majority of its routes and URLs.
#[test]
fn clusters_that_start_apart_found_one_catalog() {
    let mut east = planned::<2>(Trunkline(1), "e");
    let mut west = planned::<2>(Trunkline(1), "w");
    let founds_nothing = |nodes: &[Node; 2]| {
        settle_all(&nodes.each_ref());
        // Founders need half a second.
        let has_leader = || nodes[0].log().contains("metadata leader");
        assert!(!wait_until(Duration::from_secs(1), has_leader));
    };
    run("east", &mut east, ("west", &west[0]), "");
    founds_nothing(&east);
    east.iter_mut().for_each(Node::kill);
    run("west", &mut west, ("east", &east[0]), "");
    founds_nothing(&west);
    east.iter_mut().for_each(Node::run_again);
    await_catalog(&[&east[0], &east[1], &west[0], &west[1]]);
}

#[test]
fn expensive_streams_are_placed_and_moved_by_cluster() {
    let mut east = planned::<3>(Trunkline(1), "e");
    let mut west = planned::<3>(Trunkline(1), "w");
    run("east", &mut east, ("west", &west[0]), "leafnodes { @leaf }");
    run(
        "west",
        &mut west,
        ("east", &east[0]),
        "server_tags: [sunny]",
    );
    let all: Vec<&Node> = east.iter().chain(&west).collect();
    await_catalog(&all);
    let mut near = east[1].client();
    let mut far = west[1].client();
    let orders = |replicas: u8, placement: Value| {
        json!({"name": "S", "subjects": ["s"], "num_replicas": replicas, "placement": placement})
            .to_string()
    };

    // The cluster is the named one, else the requester's, else one that suits.
    let placed = |placement: Value| format!(r#""num_replicas":1,"placement":{placement}"#);
    far.add_stream("NAMED", &placed(json!({"cluster": "east"})));
    far.add_stream("OWN", &placed(Value::Null));
    near.add_stream("TAGGED", &placed(json!({"tags": ["sunny"]})));
    near.must("STREAM.CREATE.S", &orders(3, Value::Null));
    for (stream, name) in [("NAMED", "east"), ("OWN", "west"), ("TAGGED", "west")] {
        await_place(&mut near, stream, name, 1);
    }
    await_place(&mut far, "S", "east", 3);
    for (replicas, placement, why) in [
        (5, Value::Null, ""),
        (1, json!({"cluster": "north"}), ""),
        (
            1,
            json!({"cluster": "east", "tags": ["sunny"]}),
            ", tags not matched ['sunny']",
        ),
    ] {
        let config = json!({"name": "NO", "num_replicas": replicas, "placement": placement});
        let error = near.api("STREAM.CREATE.NO", &config.to_string())["error"].take();
        assert_eq!(error["err_code"], 10005);
        assert_eq!(
            error["description"],
            format!("no suitable peers for placement{why}")
        );
    }

    // A stream grows within its cluster, also when a client of another one asks.
    near.must("STREAM.UPDATE.OWN", r#"{"name":"OWN","num_replicas":3}"#);
    await_place(&mut near, "OWN", "west", 3);

    settle_all(&[&east[1], &west[1]]);
    for number in 0..10 {
        assert_eq!(
            far.store("s", number.to_string().as_bytes())["seq"],
            number + 1
        );
    }
    far.add_stream("M", r#""mirror":{"name":"S"}"#);
    await_copy(&west[1], "M", 10);
    let alternate = |name, cluster| json!({"name": name, "domain": "world", "cluster": cluster});
    let origin = alternate("S", "east");
    let mirror = alternate("M", "west");
    assert_eq!(
        near.must("STREAM.INFO.S", "")["alternates"],
        json!([origin, mirror])
    );
    assert_eq!(
        far.must("STREAM.INFO.S", "")["alternates"],
        json!([mirror, origin])
    );

    near.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    let first = near.fetch("S", "C", 1, Duration::from_secs(20));
    near.ack(&first[0], "+ACK");
    let westwards = json!({"cluster": "west"});
    assert_eq!(
        near.api("STREAM.UPDATE.S", &orders(1, westwards.clone()))["error"]["err_code"],
        10123
    );
    near.must("STREAM.UPDATE.S", &orders(3, westwards));
    await_place(&mut near, "S", "west", 3);
    await_copy(&east[1], "S", 10);
    let consumer = near.consumer("S", "C");
    assert!(
        consumer["cluster"]["name"] == "west" && consumer["num_pending"] == 9,
        "{consumer}"
    );
    let listed = near.must("STREAM.LIST", r#"{"subject":"s"}"#);
    assert_eq!(listed["streams"][0]["cluster"]["name"], "west");

    // An operator chooses the cluster of the catalog's leader.
    let other = if await_catalog(&all).starts_with('e') {
        "west"
    } else {
        "east"
    };
    let wish = json!({"placement": {"cluster": other}}).to_string();
    east[0].client_of("sys").must("META.LEADER.STEPDOWN", &wish);
    eventually("it leads", || {
        require(await_catalog(&all).starts_with(&other[..1]), "")
    });

    // A leaf node reaches the other cluster through its hub.
    let leaf = Node::start(
        Trunkline(1),
        "leaf",
        &dialling(&east[2].url(Port::Leaf, ""), ""),
    );
    let wait = || all.iter().for_each(|node| settle_all(&[node, &leaf]));
    use_streams(leaf.client(), "$JS.world.API", "$JS.world.API.", "L", wait);
    await_place(&mut far, "L", "east", 1);
}

#[test]
fn expensive_a_cluster_without_jetstream_uses_the_streams_of_another_one() {
    const ACCOUNTS: &str = "accounts { \"$SYS\" { users: [{ user: sys, password: p }] } }";
    each(&PAIRS, |[storing, plain]| {
        let mut east = planned::<2>(storing, "e");
        let mut west = Node::plan(plain, "w");
        run("east", &mut east, ("west", &west), "");
        west.run(&(gateway("west", &[("east", &east[0])], "") + ACCOUNTS));
        let wait = || east.iter().for_each(|node| settle_all(&[node, &west]));
        wait();
        eventually("JetStream is ready", || {
            let health = east
                .each_ref()
                .map(|node| node.page("/healthz")["status"].take());
            require(
                health.iter().all(|status| status == "ok"),
                Value::from(health.to_vec()),
            )
        });
        use_streams(west.client(), "$JS.API", "", "S", wait);
    });
}

#[test]
fn the_log_reports_the_other_brand_with_jetstream_behind_a_gateway() {
    let mut east = planned::<2>(Trunkline(1), "e");
    let mut west = planned::<2>(NatsServer, "w");
    run("east", &mut east, ("west", &west[0]), "");
    run("west", &mut west, ("east", &east[0]), "");
    east[0].await_log("A nats-server with JetStream is behind this gateway");
}

#[test]
fn jetstream_with_a_gateway_needs_routes() {
    let config = "server_name: a, jetstream: true, gateway { name: a, listen: \"127.0.0.1:-1\" }";
    let folder = Folder::create().expect("a folder");
    let launch = Launch::trunkline(1).config_line(config);
    let rejection = launch
        .flags(["-sd", &folder.path().to_string_lossy()])
        .start();
    let rejection = rejection.expect_err("it does not start");
    assert!(
        rejection.contains("JetStream cluster requires configured routes"),
        "{rejection}"
    );
}

/// Those that are up are more than the routes of one cluster.
#[test]
fn the_adoption_of_a_stream_waits_for_the_servers_of_all_clusters() {
    let mut east = planned::<2>(Trunkline(1), "e");
    let mut west = planned::<2>(Trunkline(1), "w");
    for (node, count) in west.iter_mut().zip([2, 5]) {
        node.run(JETSTREAM);
        let mut client = node.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        (0..count).for_each(|_| drop(client.store("s", b"")));
        node.kill();
    }
    let config = |name: &str, own: &[Node], other: &str, [first, second]: &[Node; 2]| {
        let urls = [first, second].map(|it| it.url(Port::Gateway, ""));
        let remote = format!("{{ name: {other}, urls: {urls:?} }}");
        let gateway = format!("gateway {{ name: {name}, @gateway, gateways: [{remote}] }}\n");
        cluster(name, own) + &gateway + JETSTREAM
    };
    let of_east = config("east", &east, "west", &west);
    let of_west = config("west", &west, "east", &east);
    east.iter_mut().for_each(|node| node.run(&of_east));
    west[0].run(&of_west);
    await_log(&[&east[0], &east[1], &west[0]], "Streams are adopted when");

    west[1].run(&of_west);
    let mut client = east[0].client();
    await_catalog(&[&east[0], &east[1], &west[0], &west[1]]);
    await_place(&mut client, "S", "west", 1);
    assert_eq!(client.state("S")["last_seq"], 5);
}
