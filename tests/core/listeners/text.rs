//! Text that clients and other servers choose stays text, in the log and in tables.

use super::{WITHIN, start};
use crate::support::{Launch, Server, peer, tokens};
use nkeys::KeyPair;
use serde_json::json;
use std::process::Command;

/// The log of a server that has line ends in the name of its operator, and in the name of the
/// cluster that it takes from a peer.
fn log_after_a_forged_name(format: &str) -> String {
    let launch = Launch::trunkline(1).flags(["--log_format", format]);
    let key = KeyPair::new_operator();
    let base = json!({"name": "O\n[1] [INF] made up"});
    let token = tokens::token(&key, &key, "operator", json!({}), base);
    let config =
        format!("cluster {{ listen: '127.0.0.1:-1' }}\noperator: {token}\nresolver: MEMORY");
    let server = start(launch, &config);
    let lines = peer::connect_line("P") + &peer::info_line("P", "");
    let name = r#""cluster":"D\n[1] [INF] forged\r\u2028\u0085end""#;
    let mut socket = peer::greeted(server.route_port());
    socket
        .send(lines.replace(r#""cluster":"C""#, name).as_bytes())
        .expect("the server reads");
    assert!(server.logs_within("forged", WITHIN), "{}", server.log());
    server.log()
}

#[test]
fn a_peer_or_a_token_cannot_forge_a_line_of_the_log() {
    let text = log_after_a_forged_name("text");
    let (pid, _) = text.split_once(' ').expect("a line");
    assert!(text.lines().all(|line| line.starts_with(pid)), "{text}");
    let json = log_after_a_forged_name("json");
    let is_object = |line: &str| serde_json::from_str::<serde_json::Value>(line).is_ok();
    assert!(json.lines().all(is_object), "{json}");
    assert!(!(text + &json).contains(['\r', '\u{2028}', '\u{85}']));
}

#[test]
fn the_errors_of_a_reload_are_one_line_of_the_log() {
    let server = start(Launch::trunkline(1), "debug: false");
    assert_eq!(server.reload("debgu: true\ntrace: 5\n"), Ok(false));
    let log = server.log();
    let line = log
        .lines()
        .find(|line| line.contains(":1:1: unknown field"));
    let line = line.unwrap_or_else(|| panic!("{log}"));
    assert!(line.contains(":2:1: trace must be"), "{log}");
    assert!(!line.contains("\\x0a"), "{log}");
}

/// The table of `trunkline top`, if it takes the delimiter.
fn table(server: &Server, delimiter: &str) -> Option<String> {
    let url = format!("http://{}", server.monitor());
    let mut top = Command::new(Launch::trunkline(1).command().get_program());
    top.args(["top", &url, "-o", "-", "-d", "0.1", "-u", "-l", delimiter]);
    let output = top.output().expect("the program runs");
    let text = String::from_utf8(output.stdout).expect("a text");
    output.status.success().then_some(text)
}

#[test]
fn top_writes_no_formula_and_no_broken_table() {
    let server = start(Launch::trunkline(1).flags(["-m", "-1"]), "debug: false");
    let mut clients = ["=1+1", " @SUM(A1)", "-2", r#"=\"a\",b"#, "pipe|", "a-b"].map(|name| {
        server.join(&format!(
            r#"{{"verbose":false,"name":"{name}","lang":"+go"}}"#
        ))
    });
    clients[0].subscribe("=cmd");
    let csv = table(&server, ",").expect("a table");
    for cell in [
        "'=1+1",
        "' @SUM(A1)",
        "'-2",
        r#""'=""a"",b""#,
        "a-b",
        "'+go",
    ] {
        assert!(csv.contains(&format!(",{cell},")), "{cell}: {csv}");
    }
    assert!(csv.contains(",'=cmd\n"), "{csv}");
    let piped = table(&server, "||").expect("a table");
    assert!(piped.contains(r#"||"pipe|"||"#), "{piped}");
    assert_eq!(table(&server, "\""), None);
}
