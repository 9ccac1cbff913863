//! Direct gets of streams with consistent reads. nats-server ignores that setting.

use super::client::{Client, EMPTY, header, payload, stream_config};
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, Member, PATIENCE, eventually, require};
use crate::support::narrow_link::NarrowLink;
use crate::support::{Message, http};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const GET: &str = "$JS.API.DIRECT.GET.S";
const UNCONFIRMED: &str = "NATS/1.0 500 Read Not Confirmed By A Majority\r\n\r\n";

fn setting(value: &str) -> Value {
    json!({"metadata": {"trunkline.consistent_reads": value}})
}

fn is_in_force(client: &mut Client, stream: &str) -> bool {
    let info = client.insist(&format!("STREAM.INFO.{stream}"), json!({"trunkline": true}));
    info["trunkline"]["consistent_reads"] == true
}

/// Each form of a direct get whose first answer is the message `S.k` with this sequence.
fn forms(sequence: u64) -> Vec<(String, String)> {
    let bodies = [
        json!({"last_by_subj": "S.k"}),
        json!({"last_by_subj": "S.*"}),
        json!({"seq": sequence}),
        json!({"seq": sequence, "next_by_subj": "S.*", "batch": 5}),
        json!({"multi_last": ["S.k"]}),
    ];
    let with_body = bodies.map(|body| (GET.to_owned(), body.to_string()));
    let by_subject = (format!("{GET}.S.k"), String::new());
    std::iter::once(by_subject).chain(with_body).collect()
}

/// The first answer, which may be any status.
fn get(client: &mut Client, subject: &str, body: &str) -> Message {
    let reply = client.begin(subject, &[], body);
    client.answer(&reply, PATIENCE).expect("an answer")
}

fn await_value(client: &mut Client, subject: &str, value: &str) {
    eventually(&format!("{subject} has {value}"), || {
        let answer = get(client, subject, "");
        require(payload(&answer) == value, answer.headers())
    });
}

/// Waits for the error of a replica without a majority. Until then there may be no responders.
fn await_rejection(client: &mut Client, subject: &str) {
    eventually(&format!("{subject} is refused"), || {
        let answer = get(client, subject, "");
        assert!(matches!(answer.status(), Some(500 | 503)), "{answer:?}");
        require(answer.headers() == UNCONFIRMED, answer.headers())
    });
}

fn kill_all_but(cluster: &mut Cluster, lone: usize) {
    for index in cluster.others(lone) {
        cluster[index].stop("KILL");
    }
}

pub(super) fn reload(member: &Member, old: &str, new: &str) {
    let file = member.server().folder().join("server.conf");
    let config = std::fs::read_to_string(file).expect("a file");
    assert!(config.contains(old), "{config}");
    assert_eq!(member.server().reload(&config.replace(old, new)), Ok(true));
}

#[test]
fn each_form_of_get_has_the_last_put_on_each_server_and_across_stepdowns() {
    let cluster = Cluster::start(crate::trunkline(), 3);
    let mut writer = cluster.client();
    writer.add_stream("S", setting("true"));
    assert!(is_in_force(&mut writer, "S"));
    cluster.settled("S", 3);
    let mut readers: Vec<Client> = cluster.members.iter().map(Member::client).collect();
    for leader in 0..3 {
        cluster.hand_over("S", leader);
        for round in 0..10 {
            let value = format!("{leader}.{round}");
            let sequence = {
                let _repeats = Repeats::allow();
                writer.store("S.k", &[], &value)
            };
            for (subject, body) in forms(sequence) {
                for reader in &mut readers {
                    assert_eq!(payload(&get(reader, &subject, &body)), value, "{body}");
                }
            }
        }
    }
    for reader in &mut readers {
        assert_eq!(
            get(reader, &format!("{GET}.S.none"), "").status(),
            Some(404)
        );
        let batch = reader.begin(GET, &[], r#"{"seq":1,"batch":100}"#);
        let statuses: Vec<_> = (0..31)
            .map(|_| reader.answer(&batch, PATIENCE).expect("an answer").status())
            .collect();
        assert_eq!(statuses, [vec![None; 30], vec![Some(204)]].concat());
    }
}

#[test]
fn a_follower_that_is_cut_off_gives_errors_where_an_ordinary_stream_gives_old_values() {
    // All connections of the last server pass the links. The first two also reach each other.
    let mut cluster = Cluster::plan(crate::trunkline(), 3);
    let links = [0, 1, 2].map(|index| NarrowLink::to(cluster[index].route_address()));
    for (member, link) in cluster.members.iter_mut().zip(&links) {
        member.routes[2] = links[2].address;
        let flags = ["--cluster_advertise", &link.address.to_string()];
        member.launch = member.launch.clone().flags(flags);
    }
    cluster[2].routes = links.iter().map(|link| link.address).collect();
    cluster.start_all();
    let mut writer = cluster[0].client();
    let mut reader = cluster[2].client();
    let consistent = format!("{GET}.S.k");
    let ordinary = "$JS.API.DIRECT.GET.T.T.k";
    for (stream, value) in [("S", "true"), ("T", "false")] {
        writer.add_stream(stream, setting(value));
        writer.store(&format!("{stream}.k"), &[], "old");
        cluster.settled(stream, 3);
        cluster.hand_over(stream, 0);
        cluster[2].await_replica(stream, 1);
    }

    let _repeats = Repeats::allow();
    links.iter().for_each(NarrowLink::cut);
    writer.store("S.k", &[], "new");
    writer.store("T.k", &[], "new");
    await_rejection(&mut reader, &consistent);
    for (subject, body) in forms(1) {
        assert_eq!(get(&mut reader, &subject, &body).headers(), UNCONFIRMED);
    }
    await_value(&mut reader, ordinary, "old");
    await_value(&mut writer, &consistent, "new");

    links.iter().for_each(NarrowLink::heal);
    eventually("the follower answers again", || {
        let answer = get(&mut reader, &consistent, "");
        assert!(answer.status() != Some(404) && payload(&answer) != "old");
        require(payload(&answer) == "new", answer.headers())
    });
}

#[test]
fn a_leader_without_a_majority_gives_errors_also_over_http_and_counts_them() {
    let mut cluster = Cluster::start_with(crate::trunkline(), 3, |_, member| {
        member.lines = r#"http_gateway { listen: "127.0.0.1:-1", no_tls: true }"#.to_owned();
    });
    let mut fields = setting("true");
    fields["subjects"] = json!(["$KV.B.>"]);
    cluster.client().add_stream("KV_B", fields);
    cluster.client().store("$KV.B.k", &[], "value");
    cluster.settled("KV_B", 3);
    let lone = cluster.leader("KV_B");
    let gateway = cluster[lone].server().gateway();
    let fetch = |key: &str| http::get(gateway, &format!("/v1/kv/B/{key}")).expect("a reply");
    assert_eq!(
        (fetch("k").text(), fetch("none").status),
        ("value".to_owned(), 404)
    );

    kill_all_but(&mut cluster, lone);
    let mut client = cluster[lone].client();
    for key in ["k", "none"] {
        await_rejection(&mut client, &format!("$JS.API.DIRECT.GET.KV_B.$KV.B.{key}"));
        let reply = fetch(key);
        assert_eq!(reply.status, 503);
        assert_eq!(reply.json()["error"], "Read Not Confirmed By A Majority");
    }
    eventually("the metrics count the errors", || {
        let page = http::get(cluster[lone].server().monitor(), "/metrics").expect("a page");
        let text = page.text();
        let line =
            (text.lines()).find(|it| it.starts_with("trunkline_store_unconfirmed_gets_total"));
        let count = line.and_then(|it| it.rsplit(' ').next()?.parse::<f64>().ok());
        require(count >= Some(4.0), format!("{line:?}"))
    });
}

/// About half of the gets go to the paused follower, and have no answer until it runs again.
#[test]
fn waiting_gets_are_limited_in_bytes_and_in_time_and_each_has_an_answer() {
    let mut cluster = Cluster::start_with(crate::trunkline(), 3, |_, member| {
        member.jetstream = Some("peer_timeout: 60".to_owned());
    });
    let mut fields = setting("true");
    fields["num_replicas"] = json!(2);
    cluster.client().add_stream("S", fields);
    cluster.client().store("S.k", &[], "value");
    let servers = cluster.settled("S", 2);
    let leader = cluster.leader("S");
    let follower = servers[0] + servers[1] - leader;
    let mut client = cluster[leader].client();
    cluster[follower].signal("STOP");

    // Sixteen of these fit into 4 MiB.
    let body = format!(r#"{{"seq":1{}}}"#, " ".repeat(250_000));
    let mut open = BTreeSet::new();
    let rejection = loop {
        open.insert(client.begin(GET, &[], &body));
        if let Some(answer) = client.any_answer(Duration::from_millis(5)) {
            break answer;
        }
    };
    assert!(
        rejection.status() == Some(429) && open.len() > 16,
        "{rejection:?}"
    );
    open.remove(&rejection.subject);
    let mut unconfirmed = 0;
    while unconfirmed < 16 {
        let answer = client.any_answer(PATIENCE).expect("an answer");
        assert!(matches!(answer.status(), Some(429 | 500)), "{answer:?}");
        assert!(open.remove(&answer.subject), "a get has two answers");
        unconfirmed += usize::from(answer.headers() == UNCONFIRMED);
    }

    cluster[follower].signal("CONT");
    while !open.is_empty() {
        let answer = client.any_answer(PATIENCE).expect("an answer");
        assert!(answer.status() != Some(404), "{answer:?}");
        open.remove(&answer.subject);
    }
    // Both have their room again.
    for _ in 0..20 {
        assert_eq!(payload(&get(&mut client, GET, &body)), "value");
    }
}

#[test]
fn a_stream_keeps_the_promise_while_it_is_scaled() {
    let cluster = Cluster::start(crate::trunkline(), 3);
    let mut writer = cluster.client();
    let mut fields = setting("true");
    fields["num_replicas"] = json!(1);
    writer.add_stream("S", fields);
    let mut readers: Vec<Client> = cluster.members.iter().map(Member::client).collect();
    let _repeats = Repeats::allow();
    for replicas in [3, 2, 1] {
        writer.update("S", json!({"num_replicas": replicas}));
        assert!(is_in_force(&mut writer, "S"));
        for round in 0..30 {
            let value = format!("{replicas}.{round}");
            writer.store("S.k", &[], &value);
            for reader in &mut readers {
                // A replica that leaves has no responders.
                let answer = reader.request(&format!("{GET}.S.k"), &[], "");
                assert_eq!(payload(&answer), value, "{}", answer.headers());
            }
        }
        cluster.settled("S", replicas);
    }
}

#[test]
fn a_mirror_answers_only_while_its_origin_has_ordinary_reads() {
    let cluster = Cluster::start(crate::trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.store("S.k", &[], "value");
    let mirror = json!({"subjects": [], "mirror": {"name": "S"}, "num_replicas": 1});
    client.add_stream("EARLY", mirror.clone());
    let mut readers: Vec<Client> = cluster.members.iter().map(Member::client).collect();
    // The streams that answer a hundred gets on each server. A status has no name.
    let mut answering = || {
        let mut names = BTreeSet::new();
        for reader in &mut readers {
            let answers = (0..100).map(|_| get(reader, &format!("{GET}.S.k"), ""));
            names.extend(answers.map(|it| header(&it, "Nats-Stream").unwrap_or_default()));
        }
        Vec::from_iter(names).join(",")
    };
    let mut await_names = |holds: fn(&str) -> bool| {
        eventually("the right streams answer", || {
            let names = answering();
            require(holds(&names), names)
        })
    };
    await_names(|names| names.contains("EARLY"));

    client.update("S", setting("true"));
    await_names(|names| names == "S");
    client.add_stream("LATE", mirror);
    client.store("S.k", &[], "value");
    client.await_messages("LATE", 2);
    client.await_messages("EARLY", 2);
    assert_eq!(await_names(|_| true), "S");

    client.update("S", setting("false"));
    await_names(|names| names.contains("EARLY") && names.contains("LATE"));
}

#[test]
fn defaults_hold_for_existing_streams_after_a_reload_unless_the_metadata_overrides_them() {
    let mut cluster = Cluster::start_with(crate::trunkline(), 3, |_, member| {
        member.jetstream = Some("consistent_reads: false".to_owned());
        member.accounts = r#"no_auth_user: a
            accounts {
                "$SYS" { users: [ { user: sys, password: p } ] }
                A { jetstream: enabled, users: [ { user: a, password: p } ] }
            }"#
        .to_owned();
    });
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.add_stream("OFF", setting("false"));
    for stream in ["S", "OFF"] {
        client.store(&format!("{stream}.k"), &[], "value");
        cluster.settled(stream, 3);
        (cluster.members.iter()).for_each(|member| member.await_replica(stream, 1));
    }
    assert!(!is_in_force(&mut client, "S"));
    for (old, new, is_on) in [
        ("consistent_reads: false", "consistent_reads: true", true),
        (
            "jetstream: enabled",
            "jetstream { consistent_reads: off }",
            false,
        ),
        ("consistent_reads: true", "consistent_reads: false", false),
        ("consistent_reads: off", "consistent_reads: on", true),
    ] {
        (cluster.members.iter()).for_each(|member| reload(member, old, new));
        client.until("STREAM.INFO.S", json!({"trunkline": true}), |info| {
            info["trunkline"]["consistent_reads"] == is_on
        });
        assert!(!is_in_force(&mut client, "OFF"));
    }

    let lone = cluster.others(cluster.leader("S"))[0];
    kill_all_but(&mut cluster, lone);
    let mut client = cluster[lone].client();
    await_rejection(&mut client, &format!("{GET}.S.k"));
    await_value(&mut client, "$JS.API.DIRECT.GET.OFF.OFF.k", "value");
}

#[test]
fn only_true_and_false_are_taken() {
    let cluster = Cluster::start(crate::trunkline(), 3);
    let mut client = cluster.client();
    let text = client.rejected("STREAM.CREATE.S", stream_config("S", setting("yes")), 10052);
    assert_eq!(
        text,
        r#"trunkline.consistent_reads must be "true" or "false""#
    );
    let mut config = client.add_stream("S", setting("true"))["config"].take();
    config["metadata"]["trunkline.consistent_reads"] = json!("TRUE");
    client.rejected("STREAM.UPDATE.S", config.clone(), 10052);
    // As a client sends back all that it has got.
    config["metadata"]["trunkline.consistent_reads"] = json!("false");
    client.must("STREAM.UPDATE.S", config);
    assert!(!is_in_force(&mut client, "S"));
}

#[test]
fn the_mirror_of_a_deleted_stream_does_not_answer_for_a_consistent_successor() {
    let cluster = Cluster::start(crate::trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"allow_direct": true}));
    client.store("S.k", &[], "old");
    let mirror = json!({"mirror": {"name": "S"}, "mirror_direct": true, "subjects": []});
    client.add_stream("M", mirror);
    client.await_messages("M", 1);
    client.must("STREAM.DELETE.S", EMPTY);
    await_value(&mut client, &format!("{GET}.S.k"), "old");
    let mut config = setting("true");
    config["allow_direct"] = json!(true);
    client.add_stream("S", config);
    client.store("S.k", &[], "new");
    for _ in 0..40 {
        assert_ne!(
            get(&mut client, &format!("{GET}.S.k"), "").payload(),
            b"old"
        );
    }
}
