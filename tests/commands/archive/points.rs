//! What a restore or an export brings back.

use super::mock::Mock;
use super::{Archive, KEY, await_checkpoint, await_end, await_point, content, message};
use crate::support::Launch;
use crate::support::cluster::{PATIENCE, eventually, require};
use crate::support::jetstream::{ApiClient, StoringServer};
use std::fs;

/// The stream `S` with a segment, a hole, and a consumer that waits for one ack.
fn fill(client: &mut ApiClient) -> String {
    client.add_stream("S", r#""subjects":["s.*"]"#);
    client.add_consumer("S", "c", r#""ack_policy":"explicit""#);
    await_point(client, "S");
    client.store("s.large", &vec![b'x'; 1 << 20]);
    (0..5).for_each(|it| drop(client.store("s.small", format!("order {it}").as_bytes())));
    client.must("STREAM.MSG.DELETE.S", r#"{"seq":5,"no_erase":true}"#);
    let fetched = client.fetch("S", "c", 3, PATIENCE);
    client.ack(&fetched[0], "+ACK");
    client.ack(&fetched[2], "+ACK");
    client.request("s.last", &["Nats-Msg-Id: last"], b"");
    await_point(client, "S")
}

fn check_consumer(client: &mut ApiClient) {
    let info = client.consumer("S", "c");
    assert_eq!(
        [
            &info["ack_floor"]["stream_seq"],
            &info["num_ack_pending"],
            &info["num_pending"]
        ],
        [1, 1, 3]
    );
}

#[test]
fn a_restore_reaches_the_end_or_a_chosen_time() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, KEY);
    let mut server = archive.server();
    let mut client = server.client();
    client.add_stream("GONE", r#""subjects":["gone"]"#);
    client.add_stream("OUT", r#""metadata":{"trunkline.archive":"false"}"#);
    client.add_stream("RAM", r#""storage":"memory""#);
    let time = fill(&mut client);
    let before = content(&mut client, "S");
    await_checkpoint(&archive);
    client.must("STREAM.DELETE.GONE", "");
    client.must("STREAM.PURGE.S", "");
    client.store("s.new", b"after the purge");
    let after = content(&mut client, "S");
    assert!(!server.stop("TERM").contains("lacks the last changes"));
    assert!(
        mock.state()
            .objects
            .values()
            .all(|it| memchr::memmem::find(it, b"order").is_none())
    );
    archive.expect("archive verify", 0, "Missing or damaged: 0");
    assert!(!archive.expect("archive list", 0, "$G/GONE").contains("OUT"));
    archive.expect(
        &format!("archive restore {}", server.store().display()),
        2,
        "never replaces",
    );
    archive.expect(
        "archive restore --at 2020-01-01T00:00:00Z x",
        2,
        "no stream at that time",
    );

    let (restored, report) = archive.restored("", 0);
    for line in [
        r#"Left out: Stream "GONE" of account "$G": it was deleted"#,
        r#"Left out: Stream "OUT" of account "$G": its metadata"#,
        r#""RAM" of account "$G" was in memory"#,
        "Every stream is complete up to",
    ] {
        assert!(report.contains(line), "{report}");
    }
    assert_eq!(content(&mut restored.client(), "S"), after);
    let (restored, _) = archive.restored(&format!("--at {time}"), 0);
    let mut client = restored.client();
    assert!(content(&mut client, "S") == before);
    check_consumer(&mut client);
    client.state("GONE");
    assert_eq!(
        client.request("s.last", &["Nats-Msg-Id: last"], b"").json()["duplicate"],
        true
    );

    Archive::at(mock.address, "key: other").expect("archive list", 2, "a different key");
    Archive::at(mock.address, "").expect("archive list", 2, "no key is configured");
}

fn an_export_undoes_a_purge(target: Launch) {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    let time = fill(&mut server.client());
    let before = content(&mut server.client(), "S");
    server.client().must("STREAM.PURGE.S", "");
    server.stop("TERM");
    archive.expect(
        &format!("archive export --at {time} $G/S out"),
        0,
        "messages: 6",
    );
    archive.expect("archive export S out", 2, "not empty");

    let target = StoringServer::start(target);
    let folder = archive.folder.path().join("out");
    let mut client = target.client();
    let answer = client.must(
        "STREAM.RESTORE.S",
        &fs::read_to_string(folder.join("backup.json")).expect("a file"),
    );
    let subject = answer["deliver_subject"].as_str().expect("a subject");
    client.request(
        subject,
        &[],
        &fs::read(folder.join("stream.arc.s2")).expect("a file"),
    );
    let end = client.request(subject, &[], b"").json();
    assert!(end["error"].is_null(), "{end}");
    assert!(content(&mut client, "S").1 == before.1);
    check_consumer(&mut client);
}

#[test]
fn an_export_undoes_a_purge_on_trunkline() {
    an_export_undoes_a_purge(Launch::trunkline(2));
}

#[test]
fn an_export_undoes_a_purge_on_nats_server() {
    an_export_undoes_a_purge(Launch::nats_server().unwrap());
}

#[test]
fn an_erasure_outlasts_a_kill_and_reaches_earlier_points() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    let time = fill(&mut server.client());
    mock.state().rejection = Some((503, "SlowDown"));
    server.client().must("STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
    server.restart("KILL");
    mock.state().rejection = None;
    await_point(&mut server.client(), "S");
    let (restored, _) = archive.restored(&format!("--at {time}"), 0);
    assert!(message(&mut restored.client(), "S", 1).is_null());
    assert_eq!(restored.client().state("S")["messages"], 5);
}

#[test]
fn a_restore_names_what_is_lost_and_lets_an_origin_go_on_behind_its_mirror() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    client.store("s", &vec![0; 1 << 20]);
    await_point(&mut client, "S");
    // The next point after a restart is a manifest.
    server.restart("TERM");
    client = server.client();
    await_point(&mut client, "S");
    let earlier = mock.state().objects.clone();
    client.add_stream("M", r#""mirror":{"name":"S"}"#);
    for last in [1, 2] {
        eventually("a copy", || {
            require(client.state("M")["last_seq"] == last, "")
        });
        await_point(&mut client, "M");
        client.store("s", b"later");
    }
    eventually("a copy", || require(client.state("M")["last_seq"] == 3, ""));
    server.stop("TERM");
    let segment = earlier.keys().find(|it| it.contains("segments/")).unwrap();
    let folder = segment.split("segments/").next().unwrap();
    mock.state()
        .objects
        .retain(|name, _| !name.starts_with(folder) || earlier.contains_key(name));
    mock.state().objects.get_mut(segment).unwrap()[100] ^= 1;

    let named = format!("{} is damaged", segment.strip_prefix("nats/").unwrap());
    archive.expect("archive verify", 1, &named);
    let (restored, report) = archive.restored("", 1);
    assert!(
        report.contains(&named) && report.contains("1 MESSAGES ARE LOST"),
        "{report}"
    );
    let mut client = restored.client();
    assert_eq!(client.state("M")["messages"], 3);
    assert_eq!(client.store("s", b"new")["seq"], 4);
    eventually("a copy", || require(client.state("M")["last_seq"] == 4, ""));
}

#[test]
fn a_restart_neither_loads_nor_uploads_an_idle_stream() {
    let mock = Mock::start();
    let mut server = Archive::at(mock.address, "").server();
    server.client().add_stream("S", r#""subjects":["s"]"#);
    await_point(&mut server.client(), "S");
    server.stop("TERM");
    mock.state().requests.clear();
    server.start_again();
    assert!(!server.stop("TERM").contains("lacks the last changes"));
    let count = |method| {
        mock.state()
            .requests
            .iter()
            .filter(|it| it.starts_with(method) && it.contains("/manifests/f"))
            .count()
    };
    assert_eq!((count("GET"), count("PUT")), (1, 0));
}

#[test]
fn a_deletion_and_its_last_erasure_outlast_an_outage_and_a_restart() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    let time = fill(&mut server.client());
    mock.state().rejection = Some((403, "AccessDenied"));
    server.client().must("STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
    server.client().must("STREAM.DELETE.S", "");
    assert!(server.stop("TERM").contains("lacks the last changes"));
    mock.state().rejection = None;
    server.start_again();
    await_end(&archive);
    archive.expect("archive export S out", 2, "no restore point");
    archive.expect(
        &format!("archive export --at {time} S out"),
        0,
        "messages: 5",
    );
}

#[test]
fn an_excluded_stream_ends_and_its_erasures_still_count() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    let time = fill(&mut server.client());
    server.client().must(
        "STREAM.UPDATE.S",
        r#"{"name":"S","metadata":{"trunkline.archive":"false"}}"#,
    );
    await_end(&archive);
    server.client().must("STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
    server.restart("TERM");
    server.client().must("STREAM.UPDATE.S", r#"{"name":"S"}"#);
    await_point(&mut server.client(), "S");
    archive.expect(
        &format!("archive export --at {time} S out"),
        0,
        "messages: 5",
    );
}

#[test]
fn the_list_of_a_stream_marks_the_point_before_a_purge() {
    let archive = Archive::at(Mock::start().address, "");
    let mut server = archive.server();
    fill(&mut server.client());
    server.client().must("STREAM.PURGE.S", "");
    server.client().store("s.new", b"after the purge");
    server.stop("TERM");
    let list = archive.expect("archive list S", 0, "RESTORE POINT");
    let row = list.lines().find(|it| it.ends_with("fewer after this"));
    let time = &row.expect("a marked row")[..24];
    archive.expect(
        &format!("archive export --at {time} S out"),
        0,
        "messages: 6",
    );
    archive.expect("archive list NONE", 2, "no restore point for stream");
}
