//! What the monitor and the system account show of a cluster.

use crate::links::mesh::Kind::{NatsServer, Trunkline};
use crate::links::mesh::{
    Config, Mesh, PAIRS, QUIET, TRIOS, links, page, poll, received, say, user,
};
use crate::support::http;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const SYSTEM: &str = "accounts { SYS { users: [{user: sys, password: sys}] }, A { users: [{user: a, password: a}] } }\n\
                      system_account: SYS";

fn keys(object: &Value) -> BTreeSet<String> {
    object
        .as_object()
        .expect("an object")
        .keys()
        .cloned()
        .collect()
}

#[test]
fn routez_and_varz_have_the_fields_and_values_of_nats_server() {
    let mesh = Mesh::new(&[Trunkline(3), NatsServer], Config::default());
    let subscribers = [0, 1].map(|index| mesh.subscriber(index, QUIET, &["a.*", "b q"]));
    let carrier = |server| {
        let routez = page(server, "/routez?subs=detail");
        let mut links = routez["routes"].as_array().expect("a list").iter();
        links
            .find(|link| link.to_string().contains("\"qgroup\":\"q\""))
            .cloned()
    };
    assert!(poll(|| mesh
        .servers
        .iter()
        .all(|server| carrier(server).is_some())));
    for server in &mesh.servers {
        let mut publisher = server.join(QUIET);
        say(&mut publisher, &"PUB a.1 3\r\nabc\r\n".repeat(5));
        publisher.sync().expect("the server answers");
    }
    assert!(poll(|| mesh.servers.iter().all(
        |server| carrier(server).is_some_and(|link| link["in_msgs"] == 5)
    )));
    let [ours, theirs] = [0, 1].map(|index| carrier(&mesh.servers[index]).expect("the link"));
    let own = ["dropped_msgs", "remote_version", "shard"].map(str::to_owned);
    assert_eq!(keys(&ours), &keys(&theirs) | &own.into());
    for key in [
        "in_msgs",
        "out_msgs",
        "in_bytes",
        "out_bytes",
        "pending_size",
        "compression",
    ] {
        assert_eq!(ours[key], theirs[key], "{key}");
    }
    assert_eq!(
        [&ours["remote_name"], &ours["did_solicit"]],
        [&json!("s1"), &json!(false)]
    );
    let queued = |link: &Value| {
        let mut details = link["subscriptions_list_detail"]
            .as_array()
            .expect("a list")
            .iter();
        let mut detail = details
            .find(|one| one["qgroup"] == "q")
            .expect("the queue")
            .clone();
        assert_eq!(detail["cid"].take(), link["rid"]);
        detail
    };
    assert_eq!(queued(&ours), queued(&theirs));
    let [ours, theirs] = [0, 1].map(|index| page(&mesh.servers[index], "/varz"));
    assert_eq!(
        &keys(&ours["cluster"]) | &["urls".to_owned()].into(),
        keys(&theirs["cluster"])
    );
    for key in ["routes", "remotes", "in_client_msgs", "out_client_msgs"] {
        assert_eq!(ours[key], theirs[key], "{key}");
    }
    assert!(ours["in_msgs"].as_u64() >= Some(10) && ours["out_msgs"].as_u64() >= Some(15));
    drop(subscribers);
}

#[test]
fn expensive_all_servers_answer_a_ping_of_the_system_account() {
    for kinds in TRIOS {
        let mesh = Mesh::new(&kinds, Config::more(SYSTEM));
        for index in 0..3 {
            let mut admin = mesh.subscriber(index, &user("sys"), &["inbox"]);
            mesh.settle(&user("sys"));
            for (request, filter) in [("", ""), (".ROUTEZ", r#"{"cluster":"C"}"#)] {
                admin.publish(
                    &format!("$SYS.REQ.SERVER.PING{request} inbox"),
                    filter.as_bytes(),
                );
                let mut names = BTreeSet::new();
                for _ in 0..3 {
                    let answer: Value =
                        serde_json::from_slice(&admin.message().expect("an answer").body)
                            .expect("JSON");
                    let routes = [&answer["statsz"]["routes"], &answer["data"]["routes"]];
                    assert_eq!(
                        routes.iter().find_map(|list| list.as_array()).map(Vec::len),
                        Some(8)
                    );
                    assert_eq!(answer["server"]["cluster"], "C");
                    names.insert(answer["server"]["name"].to_string());
                }
                assert_eq!(names.len(), 3);
            }
        }
    }
}

#[test]
fn expensive_a_request_about_its_own_user_has_one_answer() {
    for kinds in TRIOS {
        let mesh = Mesh::new(&kinds, Config::more(SYSTEM));
        for index in 0..3 {
            let mut client = mesh.subscriber(index, &user("a"), &["inbox"]);
            client.publish("$SYS.REQ.USER.INFO inbox", b"");
            let answer: Value =
                serde_json::from_slice(&client.message().expect("an answer").body).expect("JSON");
            assert_eq!(answer["data"]["user"], "a");
            mesh.settle(&user("sys"));
            assert_eq!(received(&mut client), []);
        }
    }
}

#[test]
fn events_of_one_server_reach_an_administrator_on_another() {
    for kinds in TRIOS {
        let mesh = Mesh::new(&kinds, Config::more(SYSTEM));
        let mut admin = mesh.subscriber(1, &user("sys"), &["$SYS.ACCOUNT.A.CONNECT"]);
        mesh.settle(&user("sys"));
        for (index, server) in mesh.servers.iter().enumerate() {
            let _client = server.join(&user("a"));
            let event: Value =
                serde_json::from_slice(&admin.message().expect("an event").body).expect("JSON");
            assert_eq!(event["server"]["name"], format!("s{index}"));
        }
    }
}

#[test]
fn health_includes_the_mesh_on_request() {
    let mut mesh = Mesh::new(&[Trunkline(1), Trunkline(2)], Config::default());
    let monitor = mesh.servers[1].monitor();
    let get = |path| http::get(monitor, path).expect("the monitor answers");
    assert!(poll(|| get("/healthz?mesh=true").status == 200));
    assert!(
        links(&mesh.servers[1])
            .iter()
            .all(|link| link["is_configured"] == true)
    );
    let port = mesh.remove(0).route_port().port();
    assert!(poll(|| get("/healthz?mesh=true").json()["error"]
        == format!("no server responds at localhost:{port}")));
    assert_eq!(
        [get("/healthz?mesh=true").status, get("/healthz").status],
        [503, 200]
    );
    let metrics = get("/metrics").text();
    let gauge = metrics
        .lines()
        .find(|line| line.starts_with("trunkline_cluster_routes_unreachable"));
    assert!(
        gauge.is_some_and(|line| line.ends_with(" 1.0")),
        "{gauge:?}"
    );
}

#[test]
fn the_documentation_lists_the_metrics_of_a_cluster() {
    let mesh = Mesh::new(&[Trunkline(1); 2], Config::default());
    let metrics = http::get(mesh.servers[0].monitor(), "/metrics")
        .expect("the monitor answers")
        .text();
    let is_of_cluster =
        |name: &&str| name.starts_with("trunkline_cluster_") || name.starts_with("trunkline_link_");
    let names = metrics.lines().filter_map(|line| line.split('{').next());
    let page = include_str!("../../../docs/reference/endpoints.md");
    let listed: BTreeSet<_> = page.split('`').filter(is_of_cluster).collect();
    assert_eq!(listed, names.filter(is_of_cluster).collect());
}

#[test]
fn the_dashboard_sums_the_links_of_each_server_and_names_what_is_missing() {
    let mut mesh = Mesh::new(&[NatsServer, Trunkline(2), Trunkline(1)], Config::default());
    let monitor = mesh.servers[1].monitor();
    let get = |path| http::get(monitor, path).expect("the monitor answers");

    let _subscriber = mesh.subscriber(2, QUIET, &["a"]);
    mesh.settle(QUIET);
    let payload = vec![b'x'; 500_000];
    let mut publisher = mesh.servers[1].join(QUIET);
    publisher.publish("a", &payload);
    let servers = || get("/dashboard/cluster").json()["servers"].take();
    assert!(poll(|| servers()[1]["out_bytes"].as_u64() >= Some(500_000)));
    let shown = servers();
    let column = |key: &str| json!([shown[0][key], shown[1][key], shown[2][key]]);
    assert_eq!(column("name"), json!(["s0", "s2", null]));
    assert_eq!(column("links"), json!([4, 4, null]));
    assert!(shown[0]["out_bytes"].as_u64() < Some(500_000));
    assert!(shown[1]["in_bytes"].as_u64() < Some(500_000));
    let port = mesh.remove(0).route_port().port();
    assert!(poll(|| {
        let page = get("/dashboard/cluster").json();
        page["unreachable"] == json!([format!("localhost:{port}")])
            && page["servers"][0]["name"] == "s2"
    }));
}

#[test]
fn accounts_count_their_messages_over_routes() {
    let config = Config::more("accounts { A { users: [{user: a, password: a}] } }");
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, config);
        let mut subscriber = mesh.subscriber(1, &user("a"), &["x"]);
        let mut publisher = mesh.servers[0].join(&user("a"));
        let figures = |index: usize| {
            let mut all = page(&mesh.servers[index], "/accstatz")["account_statz"].take();
            let mut all = all.as_array_mut().expect("a list").iter_mut();
            all.find(|one| one["acc"] == "A")
                .expect("the account")
                .take()
        };
        let listed = || page(&mesh.servers[0], "/routez?subs=1").to_string();
        assert!(poll(|| listed().contains("\"x\"")));
        publisher.publish("x", b"hello");
        subscriber.message().expect("the message");
        let one = json!({"msgs": 1, "bytes": 5});
        assert!(
            poll(|| figures(0)["sent"]["routes"] == one),
            "{}",
            figures(0)
        );
        assert!(
            poll(|| figures(1)["received"]["routes"] == one),
            "{}",
            figures(1)
        );
        assert_eq!(
            [&figures(0)["sent"]["msgs"], &figures(1)["received"]["msgs"]],
            [1, 1]
        );
    }
}

#[test]
fn expensive_the_subjects_of_other_servers_have_a_limit_on_a_page() {
    // A `<` takes six bytes as JSON, and is there twice. So 3,105 of these subjects fit.
    let subjects = (0..3_120).map(|number| format!("{number:04}{}", "<".repeat(1_800)));
    let subjects: Vec<String> = subjects.collect();
    let subjects: Vec<&str> = subjects.iter().map(String::as_str).collect();
    let (fitting, others) = subjects.split_at(3_100);
    let mesh = Mesh::new(&[Trunkline(2), Trunkline(2)], Config::default());
    let status_with = |count: usize| {
        let known = || {
            let routes = links(&mesh.servers[0]).into_iter();
            routes
                .filter_map(|route| route["subscriptions"].as_u64())
                .max()
        };
        assert!(poll(|| known() >= Some(count as u64)));
        let page = http::get(mesh.servers[0].monitor(), "/routez?subs=1");
        page.expect("the server replies").status
    };
    let _first = mesh.subscriber(1, QUIET, fitting);
    assert_eq!(status_with(fitting.len()), 200);
    let _second = mesh.subscriber(1, QUIET, others);
    assert_eq!(status_with(subjects.len()), 503);
}

/// The subscriber to `$SYS.>` lets the request reach a server on which the number of the client is
/// that of another one.
#[test]
fn only_the_server_of_a_client_reports_its_permissions() {
    let mesh = Mesh::new(&[Trunkline(1), Trunkline(1)], Config::more(SYSTEM));
    let mut listener = mesh.subscriber(1, &user("sys"), &["$SYS.REQ.USER.>"]);
    mesh.settle(&user("sys"));
    let mut client = mesh.servers[0].join(&user("a"));
    let own = page(&mesh.servers[0], "/varz")["server_name"].take();
    for _ in 0..200 {
        let answer = client.ask("$SYS.REQ.USER.INFO", "");
        assert_eq!(answer["server"]["name"], own);
        listener
            .message()
            .expect("the request has come to the other server");
    }
}
