//! Buckets that stall or refuse, sources of credentials, and wrong configurations.

use super::mock::Mock;
use super::{Archive, KEY, await_checkpoint, await_point};
use crate::support::cluster::{eventually, require};
use crate::support::{Launch, http};
use std::time::Duration;

#[test]
fn a_bad_bucket_raises_an_alert_that_holds_up_nothing() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, KEY);
    let stall = mock.state();
    let server = archive.server();
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    assert_eq!(client.store("s", b"")["seq"], 1);
    drop(stall);
    let page = |path| http::get(server.server().monitor(), path).unwrap();
    let await_alert = |is_there| {
        eventually("the trouble", || {
            let text = page("/metrics").text();
            require(text.contains("archive_unreachable") == is_there, text)
        })
    };
    for (rejection, cause) in [
        ((403, "InvalidAccessKeyId"), "check the credentials"),
        ((507, "Full"), "the bucket is full"),
    ] {
        await_point(&mut client, "S");
        await_alert(false);
        mock.state().rejection = Some(rejection);
        assert!(client.store("s", b"")["error"].is_null());
        let metrics = await_alert(true);
        let lag = metrics
            .lines()
            .find(|it| it.starts_with("trunkline_archive_lag_seconds"))
            .unwrap();
        assert!(lag.rsplit(' ').next().unwrap().parse::<f64>().unwrap() > 0.0);
        assert_eq!(page("/healthz").status, 200);
        archive.expect("doctor", 1, cause);
        assert!(server.server().log().contains(cause));
        assert!(
            ![
                server.server().log(),
                page("/varz").text(),
                page("/jsz").text(),
                metrics
            ]
            .concat()
            .contains("secret-of")
        );
        mock.state().rejection = None;
    }
    await_point(&mut client, "S");
    archive.expect("archive export S out", 0, "messages: 3");
    archive.expect("doctor", 0, "passed a write, read, list and delete test");
    let other_key = Archive::at(mock.address, "key: secret-of-another-archive");
    other_key.expect("doctor", 1, "encrypted with a different key");
    Archive::at(mock.address, "").expect("doctor", 1, "no key is configured");
}

#[test]
fn credentials_come_from_the_named_source_alone() {
    for (source, requests) in [
        ("environment", 0),
        ("web_identity", 1),
        ("container", 1),
        ("instance", 2),
    ] {
        let mock = Mock::start();
        let mut archive = Archive::at(mock.address, &format!("credentials: {source}"));
        // All sources are at hand, and all lead to the mock.
        archive.launch = Launch::trunkline(1).prelude(&format!(
            "printf proof >token && unset AWS_CONTAINER_CREDENTIALS_RELATIVE_URI AWS_EC2_METADATA_DISABLED && export \
             AWS_ACCESS_KEY_ID=environment AWS_SECRET_ACCESS_KEY=x AWS_SESSION_TOKEN=token-of-environment \
             AWS_ROLE_ARN=arn:aws:iam::123456789012:role/nats AWS_WEB_IDENTITY_TOKEN_FILE=token \
             AWS_ENDPOINT_URL_STS=http://{0}/sts AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=false \
             AWS_CONTAINER_CREDENTIALS_FULL_URI=http://{0}/container AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=token \
             AWS_EC2_METADATA_SERVICE_ENDPOINT=http://{0}",
            mock.address
        ));
        archive.expect("doctor", 0, "passed a write, read, list and delete test");
        let state = mock.state();
        let (of_bucket, others): (Vec<_>, Vec<_>) = state
            .requests
            .iter()
            .partition(|it| it.contains(" /backups/"));
        let is_signed = |it: &&&String| {
            it.contains(&format!("Credential={source}/"))
                && it.contains(&format!("token-of-{source}"))
        };
        assert_eq!(
            (
                of_bucket.iter().filter(is_signed).count(),
                state.objects.len()
            ),
            (5, 0),
            "{of_bucket:?}"
        );
        assert_eq!(
            others.iter().filter(|it| it.contains("proof")).count(),
            5 * requests,
            "{others:?}"
        );
    }
}

#[test]
fn a_wrong_block_is_rejected_by_name() {
    let mock = Mock::start();
    for (line, text) in [
        (
            r#"url: "s3://user:secret-of@b/x""#,
            "the url of the archive must",
        ),
        (r#"url: "s3://b/../x""#, "the url of the archive must"),
        (
            r#"endpoint: "127.0.0.1:1""#,
            "the endpoint of the archive must",
        ),
        (r#"interval: "10ms""#, "the interval of the archive must"),
        (r#"history: "23h""#, "the history of the archive must"),
        (r#"key: """#, "is empty"),
        ("credentials: default", "must be environment"),
        ("addressing_style: virtual", "not an IP address"),
        ("server_side_encryption: yes-please", "AES256"),
        ("kms_key_id: k", "needs server_side_encryption"),
    ] {
        Archive::at(mock.address, line).expect("-t", 1, text);
    }
    let mut archive = Archive::at(mock.address, r#"history: "30d""#);
    archive.expect("-t", 0, "is valid");
    archive.expect(
        "archive restore --at 2027-01-05T09:30:00 x",
        2,
        "with its zone",
    );
    archive.block += "\nkey: secret-of-the-store";
    archive.expect("-t", 1, "needs a `key` too");
    assert_eq!(mock.state().requests, [""; 0]);
}

#[test]
fn expensive_a_slow_listing_of_a_running_archive_is_no_gap() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let server = archive.server();
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    await_checkpoint(&archive);
    // The command lists the bundles after it has read the checkpoints.
    mock.state().delay = Some(("bundles%2F&".to_owned(), Duration::from_secs(13)));
    std::thread::scope(|scope| {
        let verify =
            scope.spawn(|| archive.expect("archive verify", 0, "Every stream is complete"));
        while !verify.is_finished() {
            client.store("s", b"");
            std::thread::sleep(Duration::from_millis(200));
        }
    });
    assert!(mock.state().delay.is_none());
}

#[test]
fn objects_behind_delete_markers_are_found_despite_throttling_and_late_versioning() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    server.client().add_stream("S", r#""subjects":["s"]"#);
    server.client().store("s", b"early");
    server.stop("TERM");
    let early = mock.state().objects.clone();
    server.start_again();
    server.client().store("s", b"late");
    server.stop("TERM");
    {
        let mut state = mock.state();
        state.hidden = std::mem::replace(&mut state.objects, early.clone());
        state.hidden.retain(|name, _| !early.contains_key(name));
        // The first page has no delete marker.
        let others = (0..5).map(|it| (format!("nats/+{it}"), Vec::new()));
        state.objects.extend(others);
    }
    for rejections in [0, 4] {
        mock.reject("versions=", (503, "SlowDown"), rejections);
        let (restored, report) = archive.restored("", 0);
        assert_eq!(restored.client().state("S")["messages"], 2, "{report}");
    }
    mock.reject("versions=", (403, "AccessDenied"), 1);
    archive.expect("archive list", 0, "may not list object versions");
}
