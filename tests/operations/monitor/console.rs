//! The lists of the console, and the alert rules. `scripts/dashboard-check` adds a browser, and
//! goes through each trouble.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::http::get;
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

#[test]
fn expensive_lists_and_metrics_reach_beyond_a_thousand_streams() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    let fields = r#""storage":"memory","max_msgs":2,"discard":"new""#;
    for number in 0..1_100 {
        client.add_stream(&format!("S{number:04}"), fields);
    }
    for subject in ["S1099", "S1099", "S1050"] {
        client.store(subject, b"secret");
    }
    let page = |path: &str| get(server.server().monitor(), path).expect("the server replies");
    let names = |query: &str| {
        let list = page(&format!("/dashboard/list?of=streams&{query}")).json();
        let rows = list["rows"].as_array().expect("rows").iter();
        json!([
            list["total"],
            rows.map(|row| &row["name"]).collect::<Vec<&Value>>()
        ])
    };
    let fullest = json!([1_100, ["S1099", "S1050"]]);
    assert!(wait_until(TEST_TIMEOUT, || names("sort=messages&limit=2") == fullest));
    assert_eq!(names("sort=trouble&limit=1"), json!([1_100, ["S1099"]]));
    assert_eq!(
        names("sort=name&search=s109&offset=8"),
        json!([10, ["S1098", "S1099"]])
    );
    assert_eq!(
        names("sort=name&reverse=true&limit=1"),
        json!([1_100, ["S1099"]])
    );
    for query in ["of=nothing", "of=streams&limit=x"] {
        assert_eq!(
            page(&format!("/dashboard/list?{query}")).status,
            400,
            "{query}"
        );
    }
    let metrics = page("/metrics").text();
    for start in ["jetstream_stream_total_messages{", "trunkline_trouble{"] {
        let is_it = |line: &str| line.starts_with(start) && line.contains("\"S1099\"");
        assert!(metrics.lines().any(is_it), "{start}");
    }
}

#[test]
fn a_consumer_shows_its_messages_its_client_and_its_dead_letters() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    client.add_stream("JOBS", r#""subjects":["jobs.>"]"#);
    client.add_stream("DEAD", r#""subjects":["dead.>"]"#);
    let letters = r#""metadata":{"trunkline.dead_letter_subject":"dead.jobs"}"#;
    client.add_consumer(
        "JOBS",
        "work",
        &format!(r#""ack_policy":"explicit","ack_wait":3600000000000,{letters}"#),
    );
    client.add_consumer("JOBS", "idle", r#""ack_policy":"explicit""#);
    for subject in ["dead.other", "jobs.a", "jobs.b", "jobs.c"] {
        client.store(subject, b"secret");
    }
    let jobs = client.fetch("JOBS", "work", 3, TEST_TIMEOUT);
    client.ack(&jobs[0], "+TERM");
    client.ack(&jobs[2], "+TERM");
    client.pull("JOBS", "work", "1");
    let rows = |query: &str| {
        let path = format!("/dashboard/list?fresh=1&acc=%24G&of={query}");
        let page = get(server.server().monitor(), &path).expect("the server replies");
        assert!(!page.text().contains("secret"));
        page.json()["rows"].take()
    };
    let in_flight =
        || rows("consumers&stream=JOBS&consumer=work&detail=1")[0]["detail"]["in_flight"].take();
    assert!(wait_until(TEST_TIMEOUT, || in_flight()["inboxes"][0].is_string()));
    let in_flight = in_flight();
    assert_eq!(in_flight["messages"].as_array().map(Vec::len), Some(1));
    assert_eq!(in_flight["messages"][0]["stream_seq"], 2);
    let inbox = in_flight["inboxes"][0].as_str().expect("an inbox");
    let consumers = rows(&format!("consumers_of_client&inboxes={inbox}"));
    assert_eq!(
        json!([consumers[0]["name"], consumers[1]]),
        json!(["work", null])
    );
    assert_eq!(rows("clients_of_consumer&inboxes=no.such.inbox"), json!([]));
    assert!(wait_until(TEST_TIMEOUT, || rows("letters")[0]["messages"] == 2));
    let alert = rows("troubles&search=letters_waiting")[0]["text"].take();
    assert!(
        alert.to_string().contains("holds 2 dead letters"),
        "{alert}"
    );
    assert_eq!(rows("streams&search=jobs.new.7")[0]["name"], "JOBS");
}

#[test]
fn letters_are_counted_in_a_stream_that_transforms_their_subject() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    client.add_stream("JOBS", r#""subjects":["jobs"]"#);
    let transform = r#""subject_transform":{"src":"dead.>","dest":"kept.>"}"#;
    client.add_stream("DEAD", &format!(r#""subjects":["dead.>"],{transform}"#));
    let letters = r#""metadata":{"trunkline.dead_letter_subject":"dead.jobs"}"#;
    client.add_consumer(
        "JOBS",
        "work",
        &format!(r#""ack_policy":"explicit",{letters}"#),
    );
    client.store("jobs", b"1");
    let jobs = client.fetch("JOBS", "work", 1, TEST_TIMEOUT);
    client.ack(&jobs[0], "+TERM");

    let first_row = |query: &str| {
        let path = format!("/dashboard/list?fresh=1&of={query}");
        let page = get(server.server().monitor(), &path).expect("the server replies");
        page.json()["rows"][0].take()
    };
    assert!(wait_until(
        TEST_TIMEOUT,
        || first_row("letters")["messages"] == 1
    ));
    let row = first_row("letters");
    assert_eq!(
        [&row["subject"], &row["stored_as"]],
        ["dead.jobs", "kept.jobs"]
    );
    assert_eq!(
        first_row("troubles&search=letters_waiting")["stream"],
        "DEAD"
    );
}

#[test]
fn one_alert_of_a_stream_hides_no_other() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    client.add_stream(
        "TICKS",
        r#""subjects":["ticks"],"max_age":200000000,"sources":[{"name":"GONE"}]"#,
    );
    client.add_consumer("TICKS", "chart", r#""ack_policy":"explicit""#);
    client.store("ticks", b"1");
    let has_both = || {
        let path = "/dashboard/list?fresh=1&of=troubles";
        let page = get(server.server().monitor(), path).expect("the server replies");
        ["origin_down", "max_age"].map(|kind| page.text().contains(&format!(r#""{kind}""#)))
    };
    assert!(wait_until(TEST_TIMEOUT, || has_both() == [true; 2]));
}

#[test]
fn each_kind_of_alert_has_a_prometheus_rule_and_a_row_in_the_guide() {
    let read = |file: &str| {
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).expect("the file")
    };
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/monitor/alerts");
    let files = fs::read_dir(folder).expect("the folder");
    let code: String = files
        .map(|file| read(&file.expect("a file").path().to_string_lossy()))
        .collect();
    let guide = read("docs/reference/troubles.md");
    let rules = read("docs/prometheus-alerts.yml");
    let patterns = rules
        .split("kind=~\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    let alerted: BTreeSet<&str> = patterns.flat_map(|pattern| pattern.split('|')).collect();
    for kind in &alerted {
        assert!(
            code.contains(&format!("\"{kind}\"")),
            "{kind} is no trouble"
        );
        assert!(
            guide.contains(&format!("### `{kind}`")),
            "the guide lacks {kind}"
        );
    }
    for maker in ["::warning(", "::critical(", " near(", " ending("] {
        let first_arguments = code.split(maker).skip(1).map(str::trim_start);
        for kind in first_arguments.filter_map(|rest| rest.strip_prefix('"')?.split('"').next()) {
            assert!(alerted.contains(kind), "{kind} has no alert");
        }
    }
}
