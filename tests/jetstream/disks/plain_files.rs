//! A store that the operator takes for encrypted has no plain files, or the server says so.

use super::tools::{KEY, files, store_check};
use crate::support::jetstream::StoringServer;
use crate::support::{Folder, Launch, http};
use std::fs;
use std::path::Path;

fn has_secret(store: &Path) -> bool {
    let has_it = |bytes: Vec<u8>| memchr::memmem::find(&bytes, b"secret").is_some();
    let all = files(store);
    all.iter().any(|path| fs::read(path).is_ok_and(has_it))
}

#[test]
fn a_plain_stream_that_is_copied_in_is_encrypted_at_the_start() {
    let mut plain = StoringServer::start(Launch::trunkline(2));
    let mut client = plain.client();
    client.add_stream("S", r#""subjects":["secret"]"#);
    client.store("secret", b"a secret");
    plain.stop("INT");
    let mut server = StoringServer::start_with(Launch::trunkline(2), KEY);
    server.stop("INT");
    let account = |of: &StoringServer| of.store().join("jetstream/$G");
    fs::rename(account(&plain), account(&server)).expect("an account");

    let (code, report) = store_check(server.store());
    assert!(
        code == Some(1) && report.contains("NOT ENCRYPTED"),
        "{report}"
    );
    server.start_again();
    assert!(!has_secret(server.store()));
    let mut client = server.client();
    assert_eq!(client.store("secret", b"another secret")["seq"], 2);
    client.must("STREAM.MSG.GET.S", r#"{"seq":1}"#);
    server.stop("INT");
    let (code, report) = store_check(server.store());
    assert!(code == Some(0) && !has_secret(server.store()), "{report}");
}

#[test]
fn an_empty_key_is_a_warning_and_an_alert() {
    const WARNING: &str = "does NOT encrypt the store";
    let launch = Launch::trunkline(1).prelude("export JS_KEY=");
    let server = StoringServer::start_with(launch.clone(), "key: $JS_KEY");
    let log = server.server().log();
    assert!(log.contains(WARNING), "{log}");
    let metrics = http::get(server.server().monitor(), "/metrics").expect("the monitor answers");
    assert!(metrics.text().contains(r#"kind="not_encrypted""#));

    let folder = Folder::create().expect("a folder");
    let config = folder.path().join("nats.conf");
    for key in ["$JS_KEY", "\"\""] {
        fs::write(&config, format!("jetstream {{\nkey: {key}\n}}\n")).expect("a file");
        let output = launch.command().args(["-t", "-c"]).arg(&config).output();
        let output = output.expect("the program runs");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && text.contains(WARNING), "{text}");
    }
}
