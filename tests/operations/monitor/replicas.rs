//! JetStream in a cluster on the pages, in the system account, in the metrics and in `top`.

use crate::operations::monitor::metrics::{CLUSTER_HEADING, documented, families, samples};
use crate::support::Launch;
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::support::http::get;
use crate::support::jetstream::ApiClient;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Command;

/// Three servers, the stream `S` with a message and a consumer, and the index of its leader.
fn scene(launch: Launch) -> (Cluster, usize) {
    let cluster = Cluster::start(launch, 3);
    let mut client = ApiClient::join(cluster[0].server(), "");
    eventually("the stream is created", || {
        let config = r#"{"name":"S","subjects":["s"],"num_replicas":3}"#;
        let answer = client.api("STREAM.CREATE.S", config);
        require(answer["error"].is_null(), answer)
    });
    client.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    eventually("the message is stored", || {
        let answer = client.request("s", &[], b"one");
        require(answer.status().is_none(), answer.headers())
    });
    let leader = eventually("all replicas have the message and the consumer", || {
        let streams: Vec<Value> = cluster.members.iter().map(stream_on).collect();
        let is_there = |one: &Value| {
            one["state"]["messages"] == 1
                && one["consumer_detail"][0]["cluster"]["leader"].is_string()
        };
        let leader = cluster.named(&streams[0]["cluster"]["leader"]);
        let is_settled = |leader: &usize| {
            let peers = &streams[*leader]["cluster"]["replicas"];
            streams.iter().all(is_there) && (0..2).all(|index| peers[index]["current"] == true)
        };
        leader
            .filter(is_settled)
            .ok_or_else(|| json!(streams).to_string())
    });
    cluster.await_health();
    (cluster, leader)
}

fn stream_on(member: &Member) -> Value {
    member.page("/jsz?consumers=1&raft=1")["account_details"][0]["stream_detail"][0].take()
}

fn ask_all(member: &Member, service: &str, body: &str) -> Value {
    let mut admin = ApiClient::join(member.server(), r#","user":"sys","pass":"p""#);
    let subject = format!("$SYS.REQ.SERVER.PING.{service}");
    admin.request(&subject, &[], body.as_bytes()).json()
}

/// Fields that are there or not, as chance has it.
const OPTIONAL: &[&str] = &[
    "lag",
    "last_duration",
    "num_subjects",
    "resting",
    "voted_for",
];

/// The paths of all fields in `json`, without the indexes of lists.
fn add_fields(path: &str, json: &Value, fields: &mut BTreeSet<String>) {
    fields.insert(path.to_owned());
    for item in json.as_array().into_iter().flatten() {
        add_fields(path, item, fields);
    }
    for (name, value) in json.as_object().into_iter().flatten() {
        if !OPTIONAL.contains(&name.as_str()) {
            let name = if path.ends_with(".peers") { "id" } else { name };
            add_fields(&format!("{path}.{name}"), value, fields);
        }
    }
}

/// Checks the values that both brands must agree on, and returns the names of the fields.
fn look_at(launch: Launch) -> BTreeSet<String> {
    let (cluster, leader) = scene(launch);
    let meta_leader = cluster.catalog_leader();
    let stream = &cluster[leader];
    let catalog = &cluster[meta_leader];
    // It joins early: nats-server drops an answer if the inbox has not crossed the route yet.
    let mut client = ApiClient::join(stream.server(), "");
    for (index, member) in cluster.members.iter().enumerate() {
        let page = member.page("/jsz?streams=1&raft=1&stream-leader-only=1");
        let meta = &page["meta_cluster"];
        let figures = json!([
            page["streams"],
            page["ha_assets"],
            meta["name"],
            meta["cluster_size"],
            meta["quorum_needed"]
        ]);
        assert_eq!(figures, json!([1, 3, "C", 3, 2]), "{page}");
        assert_eq!(page["streams_leader"] == 1, index == leader, "{page}");
        let listed = &page["account_details"][0]["stream_detail"];
        assert_eq!(listed.is_array(), index == leader, "{page}");
        let reply = get(member.server().monitor(), "/jsz?leader-only=1").expect("a reply");
        assert_eq!(reply.status, if index == meta_leader { 200 } else { 400 });
        let answer = ask_all(member, "JSZ", r#"{"leader_only":true}"#);
        assert_eq!(answer["server"]["name"], catalog.name, "{answer}");
        assert_eq!(member.page("/raftz?acc=$G&group=none"), json!({}));
    }
    let of = |member: &Member| json!({"server_name": member.name}).to_string();
    let statistics =
        |member| ask_all(member, "STATSZ", &of(member))["statsz"]["jetstream"]["meta"].take();
    let mut detail = stream_on(stream);
    let name = detail["stream_raft_group"].as_str().expect("a group");
    let group = stream.page("/raftz?acc=$G")["$G"][name].take();
    let meta_group = ask_all(catalog, "RAFTZ", &of(catalog))["data"]["$SYS"]["_meta_"].take();
    for group in [&group, &meta_group] {
        assert!(
            group["state"] == "LEADER" && group["leader"] == group["id"],
            "{group}"
        );
    }
    // In nats-server, a consumer has a leader of its own.
    detail["consumer_detail"].take();
    let parts = json!({
        "jsz": catalog.page("/jsz")["meta_cluster"],
        "varz": catalog.page("/varz")["jetstream"]["meta"],
        "leader's statistics": statistics(catalog),
        "follower's statistics": statistics(&cluster[(meta_leader + 1) % 3]),
        "stream": detail,
        "groups": [group, meta_group],
    });
    // Tools tell streams apart by their groups, also those with one replica.
    for name in ["A", "B"] {
        client.add_stream(name, r#""num_replicas":1"#);
    }
    let groups = cluster.members.iter().flat_map(|member| {
        let page = member.page("/jsz?streams=1&raft=1");
        let streams = page["account_details"][0]["stream_detail"]
            .as_array()
            .cloned();
        streams
            .into_iter()
            .flatten()
            .map(|one| one["stream_raft_group"].to_string())
    });
    assert_eq!(groups.collect::<BTreeSet<_>>().len(), 3);
    let mut fields = BTreeSet::new();
    add_fields("", &parts, &mut fields);
    fields
}

#[test]
fn pages_of_a_cluster_are_those_of_nats_server() {
    let theirs = look_at(Launch::nats_server().expect("nats-server is installed"));
    let ours = look_at(Launch::trunkline(2));
    let missing = &theirs - &ours;
    let surplus = &ours - &theirs;
    assert!(ours == theirs, "missing: {missing:?}\nsurplus: {surplus:?}");
}

/// Waits until each metric has a sample with this label and value.
fn await_metrics(member: &Member, expected: &[(&str, &str, f64)]) {
    eventually("the metrics are right", || {
        let all = samples(member.server());
        let is_there = |(name, label, value): &&(&str, &str, f64)| {
            let start = format!("{name}{{");
            all.iter()
                .any(|(key, one)| key.starts_with(&start) && key.contains(label) && one == value)
        };
        let wrong: Vec<_> = expected.iter().filter(|one| !is_there(one)).collect();
        require(wrong.is_empty(), format!("{wrong:?}"))
    });
}

#[test]
fn lost_servers_show_in_metrics_dashboard_top_and_health() {
    let (mut cluster, leader) = scene(Launch::trunkline(2));
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    let name = cluster[leader].name.clone();
    let lost = cluster[first].name.clone();
    let mut ours = families(&samples(cluster[leader].server()));
    let of_page = documented(|page| {
        let (_, rest) = page.split_once(CLUSTER_HEADING).expect("a section");
        rest.split_once("\n## ").expect("a further section").0
    });
    let is_of_replicas = |one: &String| {
        ["meta", "replica", "follower", "scrub"]
            .iter()
            .any(|part| one.starts_with(&format!("trunkline_{part}")))
    };
    ours.retain(is_of_replicas);
    assert_eq!(ours, of_page);
    await_metrics(
        &cluster[first],
        &[
            (
                "jetstream_stream_total_messages",
                "is_stream_leader=\"false\"",
                1.0,
            ),
            ("trunkline_replicas_leading", "", 0.0),
        ],
    );

    cluster[first].stop("KILL");
    ApiClient::join(cluster[leader].server(), "").store("s", b"two");
    let peer = format!("peer=\"{lost}\"");
    await_metrics(
        &cluster[leader],
        &[
            (
                "jetstream_stream_total_messages",
                "is_stream_leader=\"true\"",
                2.0,
            ),
            ("trunkline_meta_has_leader", "", 1.0),
            ("trunkline_meta_servers_offline", "", 1.0),
            ("trunkline_replicas_degraded", "", 1.0),
            ("trunkline_follower_is_current", &peer, 0.0),
        ],
    );
    cluster[leader].await_health();
    let page = cluster[leader].page("/dashboard/replicas");
    let stream = &page["streams"][0];
    let shown = json!([page["missing"], stream["leader"], stream["missing"]]);
    assert_eq!(shown, json!([[lost], name, [lost]]), "{page}");
    assert!(stream["lag"].as_u64() > Some(0), "{page}");
    let address = cluster[leader].server().monitor().to_string();
    let top = Command::new(env!("CARGO_BIN_EXE_trunkline"))
        .args([
            "top", &address, "-streams", "-o", "-", "-l", ",", "-d", "0.1",
        ])
        .output();
    let text = String::from_utf8(top.expect("top runs").stdout).expect("text");
    assert!(
        text.contains(&format!(",{name},{},{lost},0\n", stream["lag"])),
        "{text}"
    );

    cluster[second].stop("KILL");
    await_metrics(
        &cluster[leader],
        &[
            ("trunkline_meta_has_leader", "", 0.0),
            ("gnatsd_healthz_status", "", 1.0),
        ],
    );
    let health = |query: &str| {
        get(
            cluster[leader].server().monitor(),
            &format!("/healthz?{query}"),
        )
        .expect("a reply")
    };
    for reply in ["", "js-meta-only=1"].map(health) {
        let text = "JetStream has not established contact with a meta leader";
        assert!(
            reply.status == 503 && reply.text().contains(text),
            "{}",
            reply.text()
        );
    }
    for reply in ["js-server-only=1", "js-enabled-only=1"].map(health) {
        assert_eq!(reply.status, 200);
    }
}
