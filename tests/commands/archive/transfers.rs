//! A restore gets through bad answers and breaks, and transfers are as small as their purpose.

use super::mock::Mock;
use super::{Archive, await_point};
use crate::support::jetstream::ApiClient;
use crate::support::{Folder, Launch};

fn noise(bytes: usize) -> Vec<u8> {
    let mut all = vec![0; bytes];
    aws_lc_rs::rand::fill(&mut all).expect("random bytes");
    all
}

/// Gives a new stream a segment of 1.2 MB.
fn add_large(client: &mut ApiClient, name: &str) {
    client.add_stream(name, &format!(r#""subjects":["{name}"]"#));
    (0..2).for_each(|_| drop(client.store(name, &noise(600_000))));
}

/// The streams `A` and `B`, each with a segment, and a server that has stopped.
fn with_two_segments(mock: &Mock) -> Archive {
    let archive = Archive::at(mock.address, "");
    mock.state().rejection = Some((403, "AccessDenied"));
    let mut server = archive.server();
    for name in ["A", "B"] {
        add_large(&mut server.client(), name);
    }
    mock.state().rejection = None;
    for name in ["A", "B"] {
        await_point(&mut server.client(), name);
    }
    server.stop("TERM");
    archive
}

fn a_rejected_object_is_skipped_and_named(rejection: (u16, &'static str)) {
    let mock = Mock::start();
    let archive = with_two_segments(&mock);
    let segment = mock.names("segments/").remove(0);
    mock.reject(&format!("GET /backups/{segment}"), rejection, usize::MAX);
    let (_, report) = archive.restored("", 1);
    let named = format!(
        "{} cannot be read: the bucket responded with {}",
        &segment[5..],
        rejection.0
    );
    assert!(
        report.contains(&named) && report.contains("2 MESSAGES ARE LOST"),
        "{report}"
    );
    assert!(report.contains("messages: 2"), "{report}");
}

#[test]
fn an_object_in_cold_storage_is_skipped_and_named() {
    a_rejected_object_is_skipped_and_named((403, "InvalidObjectState"));
}

#[test]
fn expensive_a_rotten_object_is_skipped_and_named() {
    a_rejected_object_is_skipped_and_named((503, "SlowDownRead"));
}

#[test]
fn passing_errors_do_not_end_a_restore() {
    let mock = Mock::start();
    with_two_segments(&mock);
    let mut archive = Archive::at(mock.address, "credentials: container");
    archive.launch = Launch::trunkline(2).prelude(&format!(
        "unset AWS_CONTAINER_CREDENTIALS_RELATIVE_URI && export AWS_CONTAINER_CREDENTIALS_FULL_URI=http://{}/container",
        mock.address
    ));
    mock.reject("GET /container", (503, ""), 1);
    mock.reject("/segments/", (400, "RequestTimeout"), 1);
    mock.reject("/manifests/", (408, ""), 1);
    mock.reject("/checkpoints/", (520, ""), 1);
    mock.reject("bundles%2F", (524, ""), 1);
    archive.restored("", 0);
    assert!(mock.state().rejections.iter().all(|it| it.2 == 0));
}

#[test]
fn a_restore_goes_on_with_its_downloads_after_a_break() {
    let mock = Mock::start();
    let archive = with_two_segments(&mock);
    let to = Folder::create().unwrap();
    // The verdict comes last, and needs the claims.
    mock.reject("claims%2F", (403, "AccessDenied"), 1);
    let words = format!("archive restore {}", to.path().display());
    archive.expect(&words, 2, "resume with the downloads");
    assert!(std::mem::take(&mut mock.state().downloaded) > 2_400_000);
    archive.restore("", to.path(), 0);
    assert!(mock.state().downloaded < 1000);
    assert_eq!(std::fs::read_dir(to.path()).unwrap().count(), 1);
}

#[test]
fn erasures_do_not_upload_their_segment_one_by_one() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    mock.state().rejection = Some((403, "AccessDenied"));
    let server = archive.server();
    let mut client = server.client();
    add_large(&mut client, "S");
    (0..4).for_each(|_| drop(client.store("S", &noise(1000))));
    mock.state().rejection = None;
    let before = await_point(&mut client, "S");
    mock.state().uploaded = 0;
    for sequence in 3..=6 {
        client.must("STREAM.MSG.DELETE.S", &format!(r#"{{"seq":{sequence}}}"#));
        client.store("S", b"");
        await_point(&mut client, "S");
    }
    let uploaded = mock.state().uploaded;
    assert!(uploaded < 20_000, "{uploaded}");
    archive.expect(
        &format!("archive export --at {before} S out"),
        0,
        "messages: 2",
    );
}

#[test]
fn an_export_and_a_list_fetch_nothing_of_other_streams() {
    let mock = Mock::start();
    mock.state().page = Some(1000);
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    let mut client = server.client();
    (0..60).for_each(|number| drop(client.add_stream(&format!("IDLE{number}"), r#""max_msgs":9"#)));
    let both = ["LARGE", "SMALL"];
    for name in both {
        client.add_stream(name, &format!(r#""subjects":["{name}"]"#));
    }
    for _ in 0..5 {
        client.store("LARGE", &noise(200_000));
        client.store("SMALL", b"small");
        for name in both {
            await_point(&mut client, name);
        }
    }
    server.stop("TERM");
    for (words, text) in [
        ("archive export SMALL out", "messages: 5"),
        ("archive list", "$G/IDLE59"),
    ] {
        mock.state().requests.clear();
        mock.state().downloaded = 0;
        archive.expect(words, 0, text);
        let state = mock.state();
        assert!(state.downloaded < 30_000, "{words}: {}", state.downloaded);
        assert!(state.requests.len() < 40, "{words}: {:?}", state.requests);
    }
}

#[test]
fn each_upload_asks_for_server_side_encryption() {
    let mock = Mock::start();
    let lines = r#"server_side_encryption: "aws:kms", kms_key_id: "alias/nats""#;
    Archive::at(mock.address, lines).expect(
        "doctor",
        0,
        "passed a write, read, list and delete test",
    );
    for request in &mock.state().requests {
        let asks = request.contains("x-amz-server-side-encryption: aws:kms\r")
            && request.contains("x-amz-server-side-encryption-aws-kms-key-id: alias/nats\r");
        assert_eq!(asks, request.starts_with("PUT"), "{request}");
    }
}
