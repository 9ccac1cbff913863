//! Snapshots and restores, also between the two brands.

use super::{
    PATIENCE, add, await_count, await_info, data, messages, numbers, start, store, store_numbers,
};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use serde_json::{Value, json};
use std::time::Duration;

on_both_servers!(a_backup_comes_back, mistaken_requests_are_refused);

/// The answer to a snapshot, which is the body of a restore, and the archive.
pub(crate) fn back_up(client: &mut ApiClient, stream: &str) -> (Value, Vec<u8>) {
    back_up_with(client, stream, 4096, 16384, || {})
}

/// The same with these bytes of a chunk and of the window. `meanwhile` runs before the first ack.
pub(crate) fn back_up_with(
    client: &mut ApiClient,
    stream: &str,
    chunk: usize,
    window: usize,
    meanwhile: impl FnOnce(),
) -> (Value, Vec<u8>) {
    let subject = format!("backup.{stream}");
    let body = json!({"deliver_subject": subject, "chunk_size": chunk, "window_size": window});
    let answer = client.must(&format!("STREAM.SNAPSHOT.{stream}"), &body.to_string());
    client.listen(&subject);
    meanwhile();
    let mut archive = Vec::new();
    loop {
        let chunk = client.next();
        if chunk.payload().is_empty() {
            assert!(
                matches!(chunk.status(), None | Some(204)),
                "{}",
                chunk.headers()
            );
            return (
                json!({"config": answer["config"], "state": answer["state"]}),
                archive,
            );
        }
        archive.extend_from_slice(chunk.payload());
        if !chunk.reply.is_empty() {
            client.send(&chunk.reply, "", &[], b"");
        }
    }
}

/// Returns the subject for the chunks.
fn begin_restore(client: &mut ApiClient, request: &Value) -> String {
    let name = request["config"]["name"].as_str().expect("a name");
    let answer = client.must(&format!("STREAM.RESTORE.{name}"), &request.to_string());
    answer["deliver_subject"]
        .as_str()
        .expect("a subject")
        .to_owned()
}

/// Returns the first answer that is not empty.
pub(crate) fn restore(client: &mut ApiClient, request: &Value, archive: &[u8]) -> Value {
    restore_in_chunks(client, request, archive, 10_000)
}

pub(crate) fn restore_in_chunks(
    client: &mut ApiClient,
    request: &Value,
    archive: &[u8],
    chunk_bytes: usize,
) -> Value {
    let subject = begin_restore(client, request);
    let chunks = archive.chunks(chunk_bytes).chain([&b""[..]]);
    let mut answers = chunks.map(|chunk| client.request(&subject, &[], chunk));
    answers
        .find(|it| !it.body.is_empty())
        .expect("an answer")
        .json()
}

/// Text that hardly shrinks.
pub(crate) fn noise(seed: u64) -> String {
    let words = std::iter::successors(Some(seed + 1), |it| {
        Some(it.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    });
    words
        .skip(1)
        .take(200)
        .map(|it| format!("{it:x}"))
        .collect()
}

/// Gaps at both ends and between, an id, and a consumer with a message that was delivered twice.
fn fill(client: &mut ApiClient) {
    for number in 1..=60 {
        store(
            client,
            "o.a",
            &[&format!("Nats-Msg-Id: {number}")],
            &noise(number),
        );
    }
    for sequence in [1, 30, 60] {
        client.must("STREAM.MSG.DELETE.O", &json!({"seq": sequence}).to_string());
    }
    client.add_consumer("O", "idle", r#""deliver_policy":"new""#);
    client.add_consumer(
        "O",
        "C",
        r#""ack_policy":"explicit","ack_wait":600000000000"#,
    );
    let first = client.fetch("O", "C", 3, PATIENCE);
    client.ack(&first[0], "+ACK");
    client.ack(&first[2], "+ACK");
    client.ack(&first[1], "-NAK");
    assert_eq!(client.fetch("O", "C", 1, PATIENCE).len(), 1);
}

/// All that a restore must keep.
fn picture(client: &mut ApiClient) -> (Vec<super::Stored>, Vec<Value>) {
    let state = client.state("O");
    let mut figures: Vec<Value> = [
        "messages",
        "bytes",
        "first_seq",
        "last_seq",
        "consumer_count",
    ]
    .map(|key| state[key].clone())
    .into();
    for name in ["C", "idle"] {
        let info = client.consumer("O", name);
        let paths = [
            "/delivered/consumer_seq",
            "/delivered/stream_seq",
            "/num_ack_pending",
            "/num_redelivered",
            "/num_pending",
            "/config/ack_wait",
        ];
        figures.extend(paths.map(|path| info.pointer(path).cloned().unwrap_or_default()));
    }
    (messages(client, "O"), figures)
}

fn a_backup_comes_back(launch: Launch) {
    let (mut server, mut client) = start(launch, json!({}));
    fill(&mut client);
    let before = picture(&mut client);
    let (request, archive) = back_up(&mut client, "O");
    client.must("STREAM.DELETE.O", "");
    let answer = restore(&mut client, &request, &archive);
    assert_eq!(
        answer["type"],
        "io.nats.jetstream.api.v1.stream_create_response"
    );
    assert_eq!(answer["state"]["messages"], 57, "{answer}");
    assert_eq!(picture(&mut client), before);
    assert_eq!(client.store("o.a", b"next")["seq"], 61);
    server.restart("INT");
    let mut client = server.client();
    assert_eq!(
        client.fetch("O", "C", 1, PATIENCE)[0].payload(),
        noise(5).as_bytes()
    );
    assert_eq!(client.fetch("O", "idle", 1, PATIENCE)[0].payload(), b"next");
}

fn mistaken_requests_are_refused(launch: Launch) {
    let (_server, mut client) = start(launch, json!({}));
    for (request, body, code) in [
        ("SNAPSHOT.O", "", 10003),
        ("SNAPSHOT.O", r#"{"deliver_subject":"a.*"}"#, 10015),
        ("SNAPSHOT.X", r#"{"deliver_subject":"a"}"#, 10059),
        ("RESTORE.X", "", 10003),
        ("RESTORE.X", r#"{"config":{"name":"Y"}}"#, 10056),
        ("RESTORE.O", r#"{"config":{"name":"O"}}"#, 10130),
    ] {
        let answer = client.api(&format!("STREAM.{request}"), body);
        assert_eq!(
            answer["error"]["err_code"], code,
            "{request} {body}: {answer}"
        );
    }
}

#[test]
fn an_archive_of_either_brand_restores_on_the_other() {
    let (_first, mut client) = start(Launch::trunkline(2), json!({}));
    fill(&mut client);
    let before = picture(&mut client);
    let (mut request, mut archive) = back_up(&mut client, "O");
    for launch in [
        Launch::nats_server().expect("nats-server is installed"),
        Launch::trunkline(2),
    ] {
        let server = StoringServer::start(launch);
        let mut client = server.client();
        let answer = restore(&mut client, &request, &archive);
        assert!(answer["error"].is_null(), "{answer}");
        assert_eq!(picture(&mut client), before);
        (request, archive) = back_up(&mut client, "O");
    }
}

#[test]
fn a_restore_that_fails_leaves_nothing() {
    let (mut server, mut client) = start(Launch::trunkline(2), json!({}));
    fill(&mut client);
    let (request, archive) = back_up(&mut client, "O");
    client.must("STREAM.DELETE.O", "");
    let mut changed = archive.clone();
    // In the checksum of the first block.
    changed[15] ^= 1;
    for (wrong, why) in [
        (&archive[..archive.len() - 1], "backup was truncated"),
        (&changed, "corrupt"),
        (&[7; 5000][..], "s2"),
    ] {
        let error = restore(&mut client, &request, wrong)["error"].take();
        assert!(
            error["description"]
                .as_str()
                .is_some_and(|it| it.contains(why)),
            "{error}"
        );
        assert_eq!(client.must("STREAM.NAMES", "")["total"], 0);
    }

    let subject = begin_restore(&mut client, &request);
    assert!(
        client
            .request(&subject, &[], &archive[..100_000])
            .body
            .is_empty()
    );
    assert_eq!(client.api("STREAM.INFO.O", "")["error"]["err_code"], 10059);
    assert_eq!(client.request("o.a", &[], b"x").status(), Some(503));
    // So that the messages are in the files.
    std::thread::sleep(Duration::from_millis(300));
    server.restart("KILL");
    let mut client = server.client();
    let is_gone = |client: &mut ApiClient| {
        wait_until(PATIENCE, || client.must("STREAM.NAMES", "")["total"] == 0)
    };
    assert!(is_gone(&mut client));

    // Its client vanishes.
    let subject = begin_restore(&mut client, &request);
    client.request(&subject, &[], &archive[..1000]);
    assert!(is_gone(&mut client));

    assert_eq!(
        restore(&mut client, &request, &archive)["state"]["messages"],
        57
    );
    server.restart("KILL");
    let mut client = server.client();
    let again = client.request("o.a", &["Nats-Msg-Id: 59"], b"").json();
    assert_eq!(
        (&again["seq"], &again["duplicate"]),
        (&json!(59), &json!(true))
    );
}

#[test]
fn a_restore_keeps_to_the_limit_of_the_store() {
    let (_server, mut client) = start(Launch::trunkline(1), json!({}));
    store_numbers(&mut client, "o.a", 0..30, 100_000);
    let (request, archive) = back_up(&mut client, "O");
    let small = StoringServer::start_with(Launch::trunkline(1), "max_file_store: 2MB");
    assert_eq!(
        restore(&mut small.client(), &request, &archive)["error"]["err_code"],
        10047
    );
}

#[test]
fn a_restored_stream_goes_on_with_its_sources() {
    let (_server, mut client) = start(Launch::trunkline(2), json!({}));
    store_numbers(&mut client, "o.a", 0..3, 0);
    add(&mut client, "S", json!({"sources": [{"name": "O"}]}));
    await_count(&mut client, "S", 3);
    let (request, archive) = back_up(&mut client, "S");
    client.must("STREAM.DELETE.S", "");
    store_numbers(&mut client, "o.a", 3..5, 0);
    restore(&mut client, &request, &archive);
    await_info(&mut client, "S", |info| info["sources"][0]["seq"] == 5);
    assert_eq!(data(&mut client, "S"), numbers(0..5));
}

#[test]
fn a_snapshot_waits_for_acks_and_then_gives_up() {
    let (_server, mut client) = start(Launch::trunkline(1), json!({}));
    fill(&mut client);
    client.listen("backup");
    client.must(
        "STREAM.SNAPSHOT.O",
        r#"{"deliver_subject":"backup","chunk_size":1024,"window_size":2048}"#,
    );
    let lengths = [0, 1].map(|_| client.next().payload().len());
    assert_eq!((lengths, client.next().status()), ([1024, 1024], Some(408)));
}
