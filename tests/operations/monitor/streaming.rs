//! NATS Streaming on the pages and in the metrics.

use crate::operations::monitor::metrics::samples;
use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::http::get;
use crate::support::streaming::{
    StanClient, StanServer, SubscriptionRequest, all_of, named, start,
};
use serde_json::{Value, json};

/// A server whose channel `orders` has three messages and each kind of subscription.
struct Scene {
    stan: StanServer,
    ann: StanClient,
    _bob: StanClient,
}

impl Scene {
    fn set(launch: Launch) -> Scene {
        let limits = "limits { max_age: '1h', channels { 'a.>': { max_msgs: 0, max_subs: 3 } } }";
        let stan = StanServer::start(launch, limits);
        let mut ann = stan.client("ann");
        let mut bob = stan.client("bob");
        for channel in ["orders", "orders", "orders", "a.b"] {
            ann.publish(channel, "data");
        }
        let narrow = ann.subscribe(SubscriptionRequest {
            max_in_flight: 2,
            ..all_of("orders")
        });
        assert_eq!([1, 2].map(|_| ann.next(&narrow).sequence), [1, 2]);
        ann.subscribe(SubscriptionRequest {
            start_position: start::NEW_ONLY,
            ..named("a.b", "new", "")
        });
        let [_, gone] = [("kept", "team"), ("gone", "")].map(|(durable, group)| {
            let one = bob.subscribe(named("orders", durable, group));
            assert_eq!([1, 2, 3].map(|_| bob.next(&one).sequence), [1, 2, 3]);
            bob.ack(&one, 1);
            one
        });
        assert_eq!(bob.close_subscription(&gone), Ok(()));
        Scene {
            stan,
            ann,
            _bob: bob,
        }
    }

    /// Waits until a page is this, but for what differs between servers.
    #[track_caller]
    fn expect(&self, path: &str, expected: &Value) {
        eventually(&format!("{path} is {expected}"), || {
            let mut found = page(&self.stan, path);
            remove_differences(&mut found);
            require(found == *expected, found)
        });
    }
}

fn page(stan: &StanServer, path: &str) -> Value {
    let (status, text) = answer(stan, path);
    assert_eq!(status, 200, "{path}: {text}");
    serde_json::from_str(&text).expect("JSON")
}

fn answer(stan: &StanServer, path: &str) -> (u16, String) {
    let reply = get(stan.server().monitor(), &format!("/streaming/{path}"));
    let reply = reply.expect("the server replies");
    (reply.status, reply.text())
}

/// Replaces the values that differ between servers by `*`, and sorts subscriptions.
fn remove_differences(json: &mut Value) {
    const DIFFERENT: &str = "server_id now go start_time uptime open_fds max_fds inbox ack_inbox \
                             hb_inbox bytes total_bytes in_bytes out_bytes";
    match json {
        Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| {
            if DIFFERENT.split(' ').any(|known| known == name) {
                *value = json!("*");
            } else {
                remove_differences(value)
            }
        }),
        Value::Array(entries) => {
            entries.iter_mut().for_each(remove_differences);
            entries.sort_by_key(|it| (it["client_id"].to_string(), it["is_offline"] == true));
        }
        _ => {}
    }
}

fn with(mut json: Value, more: &Value) -> Value {
    for (name, value) in more.as_object().expect("an object") {
        json[name] = value.clone();
    }
    json
}

fn the_pages_show_the_scene(launch: Launch) {
    let scene = Scene::set(launch);
    let head = json!({"cluster_id": "test-cluster", "server_id": "*", "now": "*"});
    let expect = |path, more: Value| scene.expect(path, &with(head.clone(), &more));
    let subscription = |more: Value| {
        let usual = json!({
            "inbox": "*", "ack_inbox": "*", "is_durable": true, "is_offline": false,
            "max_inflight": 1024, "ack_wait": 600, "last_sent": 3, "pending_count": 2,
            "is_stalled": false,
        });
        with(usual, &more)
    };
    let narrow = subscription(json!({
        "client_id": "ann", "is_durable": false, "max_inflight": 2, "last_sent": 2,
        "is_stalled": true,
    }));
    let new = subscription(
        json!({"client_id": "ann", "durable_name": "new", "last_sent": 1, "pending_count": 0}),
    );
    let team = subscription(json!({"client_id": "bob", "queue_name": "kept:team"}));
    let gone =
        subscription(json!({"client_id": "bob", "durable_name": "gone", "is_offline": true}));

    expect(
        "serverz",
        json!({
            "version": "0.25.6", "go": "*", "state": "STANDALONE", "start_time": "*",
            "uptime": "*", "clients": 2, "subscriptions": 4, "channels": 2, "total_msgs": 4,
            "total_bytes": "*", "in_msgs": 4, "in_bytes": "*", "out_msgs": 8, "out_bytes": "*",
            "open_fds": "*", "max_fds": "*",
        }),
    );
    let limits = json!({
        "max_msgs": 1_000_000, "max_bytes": 1_024_000_000, "max_age": 3_600_000_000_000_u64,
        "max_subscriptions": 1000, "max_inactivity": 0,
    });
    let own = json!({"max_msgs": 0, "max_subscriptions": 3});
    let more = json!({"max_channels": 100, "channels": {"a.>": with(limits.clone(), &own)}});
    expect(
        "storez",
        json!({"type": "FILE", "limits": with(limits, &more), "total_msgs": 4, "total_bytes": "*"}),
    );

    let both = json!({"offset": 0, "limit": 1024, "count": 2, "total": 2});
    let second = json!({"offset": 1, "limit": 1, "count": 1, "total": 2});
    let none = json!({"offset": 9, "limit": 1024, "count": 0, "total": 2});
    let list = |path, part: &Value, entries: Value| expect(path, with(entries, part));
    let ann = json!({"id": "ann", "hb_inbox": "*", "subs_count": 2});
    let bob = json!({"id": "bob", "hb_inbox": "*", "subs_count": 1});
    list("clientsz", &both, json!({"clients": [ann, bob]}));
    list("clientsz?offset=9", &none, json!({"clients": []}));
    scene.expect("clientsz?client=bob", &bob);
    let bob = with(bob, &json!({"subscriptions": {"orders": [team]}}));
    let path = "clientsz?subs=1&offset=1&limit=1";
    list(path, &second, json!({"clients": [bob]}));
    let own = json!({"subscriptions": {"a.b": [new], "orders": [narrow]}});
    scene.expect("clientsz?client=ann&subs=1", &with(ann, &own));

    let names = json!({"names": ["a.b", "orders"]});
    list("channelsz", &both, names.clone());
    list("channelsz?offset=x&limit=-3&subs=yes", &both, names);
    list("channelsz?offset=9&subs=1", &none, json!({}));
    let orders = json!({
        "name": "orders", "msgs": 3, "bytes": "*", "first_seq": 1, "last_seq": 3, "subs_count": 3,
    });
    scene.expect("channelsz?channel=orders", &orders);
    let orders = with(orders, &json!({"subscriptions": [narrow, team, gone]}));
    scene.expect("channelsz?channel=orders&subs=1", &orders);
    let path = "channelsz?subs=1&offset=1&limit=1";
    list(path, &second, json!({"channels": [orders]}));

    for (path, status, text) in [
        ("isFTActive", 204, ""),
        ("clientsz?client=an", 404, "Client an not found\n"),
        ("clientsz?client=%00", 404, "Client \0 not found\n"),
        ("channelsz?channel=a.*", 404, "Channel a.* not found\n"),
    ] {
        assert_eq!(answer(&scene.stan, path), (status, text.to_owned()));
    }
    let ann = page(&scene.stan, "clientsz?client=ann");
    assert_eq!(ann["hb_inbox"], scene.ann.hello.heartbeat_inbox);
}

#[test]
fn the_pages_show_channels_clients_and_subscriptions() {
    the_pages_show_the_scene(Launch::trunkline(4));
}

#[test]
#[ignore = "needs the program in $NATS_STREAMING_SERVER"]
fn nats_streaming_server_shows_the_same() {
    let launch = Launch::nats_streaming_server();
    the_pages_show_the_scene(launch.expect("$NATS_STREAMING_SERVER is set"));
}

#[test]
fn the_metrics_have_the_names_and_labels_of_the_exporter() {
    let mut scene = Scene::set(Launch::trunkline(2));
    // Labels stay text, and two subscriptions with the same ones are one series.
    let twice = SubscriptionRequest {
        inbox: scene.ann.new_inbox(),
        ..named(r#"x"y\"#, "", "a:b")
    };
    scene.ann.subscribe(twice.clone());
    scene.ann.subscribe(twice);
    let serverz = page(&scene.stan, "serverz");
    let server = format!("server_id={}", serverz["server_id"]);
    let orders = format!(r#"{server},server_role="",channel="orders""#);
    let gone = format!(
        r#"{orders},client_id="bob",inbox="",queue_name="",is_durable="true",is_offline="true",durable_name="gone""#
    );
    let samples = samples(scene.stan.server());
    for (name, labels, value) in [
        ("server_msgs_total", &server, 4.0),
        ("server_msgs_in", &server, 4.0),
        ("server_msgs_out", &server, 8.0),
        ("server_channels", &server, 3.0),
        ("server_clients", &server, 2.0),
        ("server_subscriptions", &server, 6.0),
        ("server_active", &server, 1.0),
        ("chan_msgs_total", &orders, 3.0),
        ("chan_last_seq", &orders, 3.0),
        ("chan_subs_last_sent", &gone, 3.0),
        ("chan_subs_pending_count", &gone, 2.0),
        ("chan_subs_max_inflight", &gone, 1024.0),
    ] {
        let series = format!("nss_{name}{{{labels}}}");
        assert_eq!(samples.get(&series), Some(&value), "{series}");
    }
    let count = |parts: &[&str]| {
        let has_all = |series: &&String| parts.iter().all(|part| series.contains(part));
        samples.keys().filter(has_all).count()
    };
    let team = [r#"queue_name="team""#, r#"durable_name="kept""#];
    assert_eq!(count(&team), 3);
    assert_eq!(count(&[r#"channel="x\"y\\""#, r#"queue_name="a:b""#]), 3);
    assert_eq!(count(&["nss_server_info", r#"state="STANDALONE""#]), 1);
}

#[test]
fn expensive_lists_are_whole_beyond_one_answer_of_a_shard() {
    const COUNT: usize = 300;
    let stan = StanServer::start(Launch::trunkline(2), "limits { max_channels: 0 }");
    let names: Vec<String> = (0..COUNT).map(|number| format!("n{number:03}")).collect();
    let mut client = StanClient::unregistered(stan.address(), "", "");
    for (number, name) in names.iter().enumerate() {
        client.hello.client_id.clone_from(name);
        client.hello.connection_id = name.clone().into_bytes();
        assert_eq!(client.register(), Ok(()));
        client.subscribe(named("all", "durable", ""));
        if number < 70 {
            client.publish(name, "data");
        }
    }
    assert_eq!(client.close(), Ok(()));
    let ids = |path: &str| -> Vec<Value> {
        let page = page(&stan, path);
        let clients = page["clients"].as_array().expect("a list");
        clients.iter().map(|it| it["id"].clone()).collect()
    };
    assert_eq!(ids("clientsz"), names[..COUNT - 1]);
    assert_eq!(ids("clientsz?offset=250&limit=10"), names[250..260]);
    assert_eq!(page(&stan, "clientsz?client=n290")["id"], "n290");
    let channels = page(&stan, "channelsz?offset=1");
    assert_eq!(channels["names"], json!(names[..70]));
    let all = page(&stan, "channelsz?channel=all&subs=1");
    let subscriptions = all["subscriptions"].as_array().expect("a list");
    let owners: Vec<_> = subscriptions.iter().map(|it| &it["client_id"]).collect();
    assert_eq!(json!(owners), json!(names));
    assert_eq!(subscriptions[COUNT - 1]["is_offline"], true);
    assert_eq!(page(&stan, "serverz")["subscriptions"], COUNT);
}

#[test]
fn in_a_cluster_only_the_leader_shows_clients_and_subscriptions() {
    let store = "streaming { store: file, replicas: 3, account: '$G' }";
    let cluster = Cluster::start(Launch::trunkline(2).config_line(store), 3);
    let mut client = StanClient::unregistered(cluster[0].address(), "ann", "");
    eventually("the client is registered", || client.register());
    eventually("it has subscribed", || {
        client.try_subscribe(named("orders", "durable", ""))
    });
    eventually("one server leads, and all have the channel", || {
        let fields = ["role", "state", "channels", "clients", "subscriptions"];
        let pages = cluster.members.iter();
        let pages = pages.map(|member| member.page("/streaming/serverz"));
        let mut found: Vec<_> = pages
            .map(|page| fields.map(|it| page[it].clone()))
            .collect();
        found.sort_by_key(|fields| fields[0].to_string());
        let follower = json!(["Follower", "CLUSTERED", 1, 0, 0]);
        let expected = json!([follower, follower, ["Leader", "CLUSTERED", 1, 1, 1]]);
        require(json!(found) == expected, json!(found))
    });
}

#[test]
fn without_streaming_there_are_no_such_pages_and_metrics() {
    let server = Launch::trunkline(1).flags(["-m", "-1"]).start();
    let server = server.expect("the server starts");
    let reply = |path| get(server.monitor(), path).expect("the server replies");
    for path in ["/streaming", "/streaming/serverz", "/streaming/isFTActive"] {
        assert_eq!(reply(path).status, 404, "{path}");
    }
    for path in ["/", "/varz"] {
        assert!(!reply(path).text().contains("/streaming"), "{path}");
    }
    assert!(!reply("/metrics").text().contains("nss_"));
}
