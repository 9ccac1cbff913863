//! A stream that is being filled serves no client, and only such a stream can be filled.
//!
//! `WRITE_STORE=DIR` writes the sample `tests/store/11-filling.tar.gz` into `DIR` anew.

use super::super::trunkline;
use crate::jetstream::copies::{PATIENCE, add, await_count, data};
use crate::support::cluster::{eventually, require};
use crate::support::http::get;
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use trunkline::jetstream::api::FillRecord;
use trunkline::log::{Change, NewMessage};
use trunkline::subject::Subject;

fn config(mark: Option<&str>) -> Value {
    let mut config = json!({"name": "S", "max_msgs": 2, "allow_direct": true});
    mark.inspect(|it| config["metadata"] = json!({ "trunkline.filling": it }));
    config
}

fn start() -> (StoringServer, ApiClient) {
    let server = StoringServer::start(trunkline());
    let mut client = server.client();
    add(&mut client, "S", config(Some("2020-02-02T02:02:02.5Z")));
    (server, client)
}

fn append(sequence: u64, subject: &str) -> Vec<u8> {
    let mut record = Vec::new();
    let text = sequence.to_string();
    let message = NewMessage {
        subject: Subject::new(subject.as_bytes()).expect("a subject"),
        headers: b"",
        payload: text.as_bytes(),
        time: sequence,
    };
    FillRecord::Change(Change::Append(sequence, message)).write(&mut record);
    record
}

fn order(json: &Value) -> Vec<u8> {
    let text = json.to_string();
    let length = u32::try_from(text.len()).expect("it is short");
    [&length.to_le_bytes()[..], &[3], text.as_bytes()].concat()
}

/// Sends numbered chunks in a new session, and returns the last answer.
fn fill(client: &mut ApiClient, chunks: &[(u64, &[u8])]) -> Value {
    let begun = client.must("STREAM.FILL.S", "");
    let subject = begun["deliver_subject"].as_str().expect("a subject");
    let answers = chunks.iter().map(|(number, bytes)| {
        client
            .request(subject, &[], &[&number.to_le_bytes(), *bytes].concat())
            .json()
    });
    answers.collect::<Vec<_>>().pop().expect("a chunk")
}

fn fill_with_three_messages_and_a_consumer(client: &mut ApiClient) {
    let consumer = order(&json!({"consumer": {
        "config": {"name": "C", "durable_name": "C", "ack_policy": "explicit"},
        "created": "2021-01-01T00:00:00Z",
        "progress": {"delivered": {"consumer_seq": 1, "stream_seq": 5}, "ack_floor": {"consumer_seq": 1, "stream_seq": 5}},
    }}));
    let records = [append(2, "S"), append(5, "S"), append(9, "S"), consumer].concat();
    let (one, other) = records.split_at(3);
    assert_eq!(fill(client, &[(0, one), (1, other)])["messages"], 3);
}

fn assert_closed_and_open_it(client: &mut ApiClient) {
    let info = client.must("STREAM.INFO.S", "");
    assert_eq!(info["created"], "2020-02-02T02:02:02.5Z");
    assert_eq!(info["state"]["messages"], 3, "no limit applies");
    for subject in ["S", "$JS.API.DIRECT.GET.S.S"] {
        assert_eq!(
            client.request(subject, &[], b"").status(),
            Some(503),
            "{subject}"
        );
    }
    for (request, body) in [
        ("STREAM.MSG.GET.S", json!({"seq": 2})),
        ("STREAM.PURGE.S", json!({})),
        (
            "CONSUMER.CREATE.S",
            json!({"stream_name": "S", "config": {}}),
        ),
        ("STREAM.UPDATE.S", config(None)),
    ] {
        let error = client.api(request, &body.to_string())["error"].take();
        assert_eq!(
            error["description"], "stream is offline: a migration is filling it",
            "{request}"
        );
    }
    assert_eq!(client.consumer("S", "C")["delivered"]["stream_seq"], 5);
    client.pull("S", "C", "1");
    assert!(
        client
            .next_within(std::time::Duration::from_millis(200))
            .is_none()
    );

    client.must("STREAM.UPDATE.S", &config(Some("done")).to_string());
    assert_eq!(
        client.next_within(PATIENCE).expect("a message").payload(),
        b"9"
    );
    await_count(client, "S", 2);
    assert_eq!(data(client, "S"), ["5", "9"]);
    assert_eq!(client.store("S", b"")["seq"], 10);
    client.must("STREAM.CREATE.S", &config(None).to_string());
}

#[test]
fn it_stays_closed_until_an_update_opens_it() {
    for signal in ["", "INT", "KILL"] {
        let (mut server, mut client) = start();
        fill_with_three_messages_and_a_consumer(&mut client);
        if !signal.is_empty() {
            server.restart(signal);
        }
        assert_closed_and_open_it(&mut server.client());
    }
}

#[test]
fn the_sample_store_has_a_stream_that_is_being_filled() {
    let (mut server, mut client) = start();
    fill_with_three_messages_and_a_consumer(&mut client);
    server.stop("INT");
    let written = std::env::var_os("WRITE_STORE").map(PathBuf::from);
    let usual = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store");
    let sample = written.as_ref().unwrap_or(&usual).join("11-filling.tar.gz");
    let tar = |mode: &str| {
        let mut tar = Command::new("tar");
        tar.arg(mode).arg(&sample).arg("-C").arg(server.store());
        assert!(tar.arg("jetstream").status().expect("tar runs").success());
    };
    if written.is_some() {
        tar("-czf");
    }
    std::fs::remove_dir_all(server.store().join("jetstream")).expect("it is ours");
    tar("-xzf");
    server.start_again();
    assert_closed_and_open_it(&mut server.client());
}

#[test]
fn the_console_shows_it_as_being_filled() {
    let (server, _) = start();
    eventually("it is a trouble", || {
        let page = get(
            server.server().monitor(),
            "/dashboard/list?fresh=1&of=troubles",
        );
        let text = page.expect("the server replies").text();
        require(text.contains(r#""filling""#), text)
    });
}

#[test]
fn a_stream_that_has_served_cannot_be_filled() {
    let (_server, mut client) = start();
    client.must("STREAM.UPDATE.S", &config(Some("done")).to_string());
    assert_eq!(client.api("STREAM.FILL.S", "")["error"]["err_code"], 10130);
    let marked = config(Some("2020-02-02T02:02:02.5Z")).to_string();
    assert_eq!(
        client.api("STREAM.UPDATE.S", &marked)["error"]["err_code"],
        10052
    );
    client.must("STREAM.DELETE.S", "");
    let timeless = config(Some("yes")).to_string();
    assert_eq!(
        client.api("STREAM.CREATE.S", &timeless)["error"]["err_code"],
        10052
    );
}

#[test]
fn a_wrong_chunk_is_rejected_and_the_next_session_goes_on() {
    let (_server, mut client) = start();
    fill(&mut client, &[(0, &append(5, "S"))]);
    let mut state = Vec::new();
    FillRecord::Change(Change::PutState(b".", b"{}")).write(&mut state);
    let consumer = |name: &str| {
        order(&json!({"consumer": {"config": {"name": name}, "created": "", "progress": {}}}))
    };
    for (number, bytes, rejection) in [
        (1, append(6, "S"), "a chunk is missing"),
        (0, append(5, "S"), "out of order"),
        (0, append(6, "a b"), "no valid subject"),
        (0, state, "cannot be read"),
        (0, vec![1, 0, 0, 0, 9, 9], "cannot be read"),
        (0, consumer("a.b"), "no name of a consumer"),
        (
            0,
            order(&json!({"source": {"key": "O > >", "position": 1}})),
            "no such source",
        ),
    ] {
        let answer = fill(&mut client, &[(number, &bytes)]).to_string();
        assert!(answer.contains(rejection), "{answer}");
    }
    let kept = order(&json!({"keep_consumers": ["A"]}));
    for (records, count) in [(["A", "B", "A"].map(consumer).concat(), 2), (kept, 1)] {
        fill(&mut client, &[(0, &records)]);
        assert_eq!(client.state("S")["consumer_count"], count);
    }
    assert_eq!(fill(&mut client, &[(0, &append(6, "S"))])["messages"], 2);
    assert_eq!(client.state("S")["consumer_count"], 0);
}

#[test]
fn a_record_must_fit_into_the_storage_that_is_left() {
    let server = StoringServer::start_with(trunkline(), "max_file_store: 1MB");
    let mut client = server.client();
    client.must(
        "STREAM.CREATE.S",
        &config(Some("2020-02-02T02:02:02Z")).to_string(),
    );
    let head = [&20_000_000_u32.to_le_bytes()[..], &[1]].concat();
    assert_eq!(fill(&mut client, &[(0, &head)])["error"]["err_code"], 10047);
}

#[test]
fn unfinished_records_share_the_memory_of_assets() {
    let server = StoringServer::start_with(trunkline(), "max_asset_memory: 4MB");
    let mut client = server.client();
    let head = [&2_000_000_u32.to_le_bytes()[..], &[1]].concat();
    let mut send_most_of_a_record = |name: &str| {
        let mut config = config(Some("2020-02-02T02:02:02Z"));
        config["name"] = json!(name);
        client.must(&format!("STREAM.CREATE.{name}"), &config.to_string());
        let begun = client.must(&format!("STREAM.FILL.{name}"), "");
        let subject = begun["deliver_subject"].as_str().expect("a subject");
        let chunks = [head.clone(), vec![0; 950_000], vec![0; 950_000]];
        (0_u64..).zip(chunks).find_map(|(number, bytes)| {
            let chunk = [&number.to_le_bytes()[..], &bytes].concat();
            let answer = client.request(subject, &[], &chunk).json();
            answer["error"]["description"].as_str().map(str::to_owned)
        })
    };
    assert_eq!(send_most_of_a_record("A"), None);
    let error = send_most_of_a_record("B").expect("a rejection");
    assert!(error.contains("max_asset_memory"), "{error}");

    let mut client = server.client();
    client.must("STREAM.DELETE.A", "");
    eventually("the memory is free again", || {
        let begun = client.must("STREAM.FILL.B", "");
        let subject = begun["deliver_subject"].as_str().expect("a subject");
        let answer = client.request(subject, &[], &[&[0; 8][..], &head].concat());
        require(answer.json()["error"].is_null(), answer.json())
    });
}
