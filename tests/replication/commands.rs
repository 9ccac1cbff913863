//! The commands for daily operations, and the alerts and silences that they show.

use super::client::{EMPTY, list, text};
use super::repeats::Repeats;
use super::republishing::{add_worker, fail_jobs};
use super::setups::Setup;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::{Folder, RawClient};
use serde_json::{Value, json};
use std::fs;
use std::process::Command;

alone_and_replicated!(
    the_history_is_filtered_by_consumer,
    a_silence_follows_its_alert_and_can_be_ended_without_it,
    dead_letters_are_listed_republished_and_deleted,
    the_start_of_an_alert_is_not_that_of_the_server,
);

struct Output {
    code: i32,
    text: String,
    errors: String,
}

/// Runs a command with a selected context, which leads to the first server.
fn run(cluster: &Cluster, line: &str) -> Output {
    let folder = Folder::create().expect("a folder");
    let nats = folder.path().join("nats");
    fs::create_dir_all(nats.join("context")).expect("a folder");
    let url = format!("nats://{}", cluster[0].address());
    let admin = json!({"url": url, "user": "sys", "password": "p"});
    fs::write(
        nats.join("context/app.json"),
        json!({ "url": url }).to_string(),
    )
    .expect("a file");
    fs::write(nats.join("context/admin.json"), admin.to_string()).expect("a file");
    let remote = json!({"url": url, "jetstream_domain": "other"});
    fs::write(nats.join("context/remote.json"), remote.to_string()).expect("a file");
    fs::write(nats.join("context.txt"), "app").expect("a file");

    let output = Command::new(env!("CARGO_BIN_EXE_trunkline"))
        .args(line.split_whitespace())
        .env_clear()
        .env("XDG_CONFIG_HOME", folder.path())
        .output()
        .expect("the program runs");
    Output {
        code: output.status.code().expect("an exit code"),
        text: String::from_utf8(output.stdout).expect("text"),
        errors: String::from_utf8(output.stderr).expect("text"),
    }
}

#[track_caller]
fn succeed(cluster: &Cluster, line: &str) -> String {
    let output = run(cluster, line);
    assert_eq!(output.code, 0, "{line}: {}", output.errors);
    output.text
}

#[track_caller]
fn rows(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&succeed(cluster, &format!("{line} --json"))).expect("JSON")
}

#[track_caller]
fn await_rows(cluster: &Cluster, line: &str, holds: impl Fn(&[Value]) -> bool) -> Value {
    eventually(line, || {
        let output = run(cluster, &format!("{line} --json"));
        let rows: Value = serde_json::from_str(&output.text).map_err(|_| output.errors)?;
        require(holds(list(&rows)), rows)
    })
}

fn the_history_is_filtered_by_consumer(setup: &mut Setup) {
    setup.add_stream("S", json!({}));
    for name in ["billing", "audit\u{202e}"] {
        setup.client.add_consumer("S", name, json!({}));
    }
    setup.change_leader("S");
    setup.client.must("CONSUMER.DELETE.S.billing", EMPTY);

    let cluster = &setup.cluster;
    let events = await_rows(cluster, "history S billing", |events| events.len() == 2);
    assert_eq!(events[0]["action"], "consumer_deleted");
    let table = succeed(cluster, "history --context admin --account $G");
    assert!(
        table.starts_with("TIME") && table.contains("S / audit?"),
        "{table}"
    );
    assert_eq!(list(&rows(cluster, "history --limit 1")).len(), 1);

    assert_eq!(run(cluster, "history --context remote").code, 2);
    let foreign = run(cluster, "history --account OTHER");
    assert!(foreign.code == 2 && foreign.errors.contains("system account"));
    let wrong = run(cluster, "history --user sys --password secret");
    assert!(
        wrong.code == 2 && !wrong.errors.contains("secret"),
        "{}",
        wrong.errors
    );

    for search in ["deleted", "deleted+S", "consumer+billing+deleted"] {
        let page = cluster[0].page(&format!("/dashboard/list?of=history&search={search}"));
        assert_eq!(page["total"], 1, "{search}");
    }
}

fn a_silence_follows_its_alert_and_can_be_ended_without_it(setup: &mut Setup) {
    setup.add_stream("S", json!({"max_msg_size": 1}));
    let reject_publishes = |setup: &mut Setup| {
        for _ in 0..12 {
            setup.client.publish("S.a", &[], "too large");
        }
    };
    reject_publishes(setup);
    let alerts = await_rows(&setup.cluster, "alerts --search rejected", |rows| {
        !rows.is_empty()
    });
    let id = text(&alerts[0]["id"]);
    assert!(succeed(&setup.cluster, "alerts").contains(&id));
    assert_eq!(
        run(&setup.cluster, &format!("silence {id} --dismiss")).code,
        2
    );
    succeed(&setup.cluster, &format!("silence {id} --for 2d"));

    setup.change_leader("S");
    reject_publishes(setup);
    let servers = setup.replicas.min(2);
    let alerts = await_rows(&setup.cluster, "alerts --search rejected", |rows| {
        rows.len() == servers
    });
    assert!(
        list(&alerts).iter().all(|alert| alert["level"] == "notice"),
        "{alerts}"
    );

    // A restart clears the failures, and keeps the silence.
    let _repeats = Repeats::allow();
    restart(setup);
    assert_eq!(rows(&setup.cluster, "alerts --search rejected"), json!([]));
    assert_eq!(rows(&setup.cluster, "silence")[0]["stream"], "S");
    succeed(&setup.cluster, &format!("silence {id} --end"));
    assert_eq!(succeed(&setup.cluster, "silence"), "No silences.\n");
    assert_eq!(run(&setup.cluster, &format!("silence {id} --end")).code, 2);
}

fn restart(setup: &mut Setup) {
    setup.cluster.stop_all("TERM");
    for index in 0..setup.replicas {
        setup.cluster[index].start();
    }
    for index in 0..setup.replicas {
        setup.cluster[index].await_health();
    }
    setup.client = setup.cluster[0].client();
}

fn with_letters(setup: &mut Setup, count: usize) {
    setup.add_stream("JOBS", json!({"retention": "workqueue"}));
    setup.add_stream("DEAD", json!({}));
    add_worker(&mut setup.client, "", "DEAD.jobs");
    setup.fill((0..count).map(|number| format!("JOBS.{number}")), "job");
    fail_jobs(&mut setup.client, count);
    setup.client.await_messages("DEAD", count as u64);
}

fn dead_letters_are_listed_republished_and_deleted(setup: &mut Setup) {
    with_letters(setup, 4);
    let forged = [
        "Nats-Dead-Letter-Stream: A B",
        "Nats-Dead-Letter-Subject: x",
    ];
    setup.client.store("DEAD.jobs", &forged, "");
    setup.change_leader("JOBS");

    let cluster = &setup.cluster;
    await_rows(cluster, "dead-letters", |rows| {
        rows.iter().any(|row| row["messages"] == 5)
    });
    let table = succeed(cluster, "dead-letters DEAD.jobs --from 2 --limit 1");
    assert!(
        table.lines().count() == 2 && table.contains("terminated  broken"),
        "{table}"
    );

    succeed(cluster, "dead-letters DEAD.jobs --delete 1");
    let partly = run(cluster, "dead-letters DEAD.jobs --republish 1,2");
    assert!(
        partly.code == 1 && partly.errors.starts_with("Letter 1:"),
        "{}",
        partly.errors
    );
    assert!(
        partly.text.contains("republished as 5 of JOBS"),
        "{}",
        partly.text
    );
    let rest = run(cluster, "dead-letters DEAD.jobs --republish all");
    assert_eq!(rest.errors, "Letter 5: this message is not a dead letter\n");
    assert_eq!(run(cluster, "dead-letters nowhere").code, 2);
    assert_eq!([setup.messages("JOBS"), setup.messages("DEAD")], [3, 1]);

    setup.client.must("STREAM.PURGE.DEAD", EMPTY);
    fail_jobs(&mut setup.client, 1);
    setup.client.await_messages("DEAD", 1);

    // One letter is older than the transform, and one is newer.
    let transform = json!({"src": "DEAD.>", "dest": "kept.>"});
    setup
        .client
        .update("DEAD", json!({ "subject_transform": transform }));
    fail_jobs(&mut setup.client, 1);
    setup.client.await_messages("DEAD", 2);
    await_rows(&setup.cluster, "dead-letters", |rows| {
        rows.len() == 1 && rows[0]["messages"] == 2
    });
    succeed(&setup.cluster, "dead-letters DEAD.jobs --republish all");
    assert_eq!(setup.messages("DEAD"), 0);

    let transform = json!({"src": "DEAD.>", "dest": "kept.{{random(9)}}.>"});
    setup
        .client
        .update("DEAD", json!({ "subject_transform": transform }));
    fail_jobs(&mut setup.client, 1);
    setup.client.await_messages("DEAD", 1);
    let mixed = run(
        &setup.cluster,
        "dead-letters DEAD.jobs --stream DEAD --delete all",
    );
    assert!(
        mixed.code == 2 && mixed.errors.contains("kept.*.jobs"),
        "{}",
        mixed.errors
    );
    succeed(
        &setup.cluster,
        "dead-letters kept.*.jobs --stream DEAD --delete all",
    );
    assert_eq!(setup.messages("DEAD"), 0);
}

fn the_start_of_an_alert_is_not_that_of_the_server(setup: &mut Setup) {
    with_letters(setup, 1);
    let paused = json!({"pause_until": "2200-01-01T00:00:00Z"});
    setup.client.add_consumer("DEAD", "c", paused);
    let alert = |setup: &Setup, kind: &str| {
        let line = format!("alerts --search {kind}");
        await_rows(&setup.cluster, &line, |rows| rows.len() == 1)[0].take()
    };
    let started_at = alert(setup, "letters_waiting")["started_at"].take();

    let _repeats = Repeats::allow();
    restart(setup);
    setup.change_leader("DEAD");
    assert_eq!(alert(setup, "letters_waiting")["started_at"], started_at);
    // Nothing stored says when the pause began.
    assert_eq!(alert(setup, "paused")["started_before"], true);
}

#[test]
fn the_system_account_shows_and_runs_the_plan() {
    let mut setup = Setup::start(3);
    for number in 0..9 {
        let name = format!("S{number}");
        setup.add_stream(&name, json!({}));
        setup.cluster.hand_over(&name, 0);
    }
    let cluster = &setup.cluster;
    assert_eq!(run(cluster, "rebalance").code, 2);
    eventually("the plan has moves", || {
        let table = succeed(cluster, "rebalance --context admin");
        require(
            table.contains("9 -> ") && table.contains("--run starts it"),
            table,
        )
    });

    assert_eq!(
        rows(cluster, "rebalance --context admin --run")["running"],
        true
    );
    eventually("the run ends", || {
        let table = succeed(cluster, "rebalance --context admin");
        require(table.contains("No further move"), table)
    });
}

#[test]
fn a_tenant_lists_only_its_own_alerts() {
    let mut cluster = Cluster::plan(crate::trunkline(), 1);
    cluster[0].routes.clear();
    cluster[0].accounts = r#"accounts {
        A { jetstream: true, users: [
          { user: a, password: p }
          { user: blind, password: p, permissions: { publish: { deny: "$JS.API.>" } } }
          { user: granted, password: p, permissions: { publish: ">", streams: { T: [manage] } } }
        ] }
        B { jetstream: true, users: [{ user: b, password: p }] }
    }"#
    .to_owned();
    cluster[0].start();
    cluster[0].await_health();
    let mut client = cluster[0].login(json!({"user": "a", "pass": "p"}));
    client.add_stream("S", json!({"num_replicas": 1}));
    client.add_consumer("S", "c", json!({"pause_until": "2200-01-01T00:00:00Z"}));

    await_rows(&cluster, "alerts --user a --password p", |rows| {
        rows.len() == 1
    });
    assert_eq!(rows(&cluster, "alerts --user b --password p"), json!([]));
    for login in ["--user b --account A", "--user blind", "--user granted"] {
        let output = run(&cluster, &format!("alerts {login} --password p"));
        assert_eq!((output.code, &*output.text), (2, ""), "{login}");
    }
}

#[test]
fn a_stream_that_is_recreated_while_its_server_is_down_is_listed_once() {
    let _repeats = Repeats::allow();
    let mut setup = Setup::start(3);
    setup.client.add_stream("S", json!({"num_replicas": 1}));
    let old = setup.cluster.leader("S");
    setup.cluster[old].stop("KILL");
    let other = &setup.cluster[(old + 1) % 3];
    let streams = || other.page("/dashboard/list?of=streams&fresh=1");
    eventually("it is offline", || {
        require(streams()["rows"][0]["offline"] == true, "")
    });

    let mut client = other.client();
    client.insist("STREAM.DELETE.S", EMPTY);
    client.add_stream("S", json!({"num_replicas": 1}));
    eventually("it is listed once, and is online", || {
        let page = streams();
        require(
            page["total"] == 1 && page["rows"][0]["offline"].is_null(),
            page,
        )
    });
    let alerts = other.page("/dashboard/list?of=troubles&fresh=1&search=offline");
    assert_eq!(alerts["total"], 0, "{alerts}");
}

#[test]
fn a_subscriber_that_does_not_read_shows_its_send_queue_and_its_pings() {
    let mut setup = Setup::start(1);
    let server = &setup.cluster[0];
    let mut stuck = RawClient::join(server.address(), r#"{"verbose":false,"name":"stuck"}"#);
    stuck.subscribe("feed");

    eventually("both are shown", || {
        setup.client.send("feed", "", &[], &"x".repeat(20_000));
        let row = server.page("/dashboard/list?of=connections&search=stuck")["rows"][0].take();
        let is_shown = |field: &str| row[field].as_u64() > Some(0);
        require(
            is_shown("send_queue_bytes") && is_shown("unanswered_pings"),
            &row,
        )
        .map(drop)
    });
}
