//! Tests of the changes that a reload reports or rejects, and of their messages.

use super::*;
use crate::config::language::ConfigEnv;
use crate::config::table::{Group, Reload, rows};
use crate::config::{Action, FileRequest, Identity, parse_command_line};
use crate::model::Account;
use std::ffi::OsString;

/// A file's text, and no environment.
struct Text<'a>(&'a str);

impl ConfigEnv for Text<'_> {
    fn read(&self, _: &str) -> Result<Vec<u8>, String> {
        Ok(self.0.as_bytes().to_vec())
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

fn request(flags: &[&str]) -> FileRequest {
    let words: Vec<OsString> = ["-c", "file"]
        .iter()
        .chain(flags)
        .map(OsString::from)
        .collect();
    let identity = Identity::from_argv0(None);
    match parse_command_line(&identity, &words, &Text("")) {
        Ok(Action::Configure(request)) => *request,
        other => panic!("{other:?}"),
    }
}

fn options(text: &str, known: &[Account]) -> Options {
    let configured = request(&[]).reconfigure(&Text(text), known);
    configured.expect("a valid file").options
}

/// The log lines for a change from one file to the other.
fn between(old: &str, new: &str) -> Result<Vec<String>, String> {
    let old = options(old, &crate::model::builtin_accounts());
    let new = options(new, &old.accounts);
    changes(&old, &new)
}

#[test]
fn every_option_has_a_rule_for_reloads() {
    for row in rows() {
        let name = row.name();
        let is_rejected = matches!(row.group, Group::Unsupported | Group::Replaced);
        let can_change = !row.keys.is_empty() && !is_rejected;
        assert_eq!(row.reload.effect().is_some(), can_change, "{name}");
        if matches!(row.reload, Reload::Applied(_) | Reload::Rejected(_)) {
            assert!(row.shown.is_some(), "{name} has no value to compare");
        }
    }
}

#[test]
fn equal_files_have_no_changes() {
    for text in [
        "",
        "port: -1, max_payload: 100",
        "authorization { users: [{user: a, password: b}, {user: c, password: d}] }",
        "accounts { A { users: [{user: a, password: b}] }, $SYS { users: [{user: s, password: s}] } }",
        "accounts { $SYS { users: [{user: s, password: s}] } }",
    ] {
        assert_eq!(between(text, text), Ok(Vec::new()), "{text}");
    }
}

#[test]
fn changes_are_logged_with_nats_servers_texts_in_its_order() {
    let old = "authorization { user: a, password: b }";
    let new = "max_payload: 2000, ping_interval: 10s, trace: true, debug: true, write_deadline: 3s, \
               authorization { user: a, password: c, timeout: 1.5 }, max_control_line: 1kb, \
               client_advertise: \"foo:99\", max_connections: 7, no_fast_producer_stall: true";
    let lines = between(old, new).expect("all of it may change");
    let told = [
        "Reload: client_advertise = foo:99",
        "Reloaded: trace = true",
        "Reloaded: debug = true",
        "Reloaded: max_connections = 7",
        "Reloaded: authorization password",
        "Reloaded: ping_interval = 10s",
        "Reloaded: authorization timeout = 1.5",
        "Reloaded: max_control_line = 1024",
        "Reloaded: max_payload = 2000",
        "Reloaded: fast producers will not be stalled",
        "Reloaded: write_deadline = 3s",
    ];
    assert_eq!(lines, told);
}

#[test]
fn a_rejected_change_shows_the_old_and_new_value() {
    for (old, new, text) in [
        ("", "max_subs: 4", "MaxSubs: old=0, new=4"),
        (
            "",
            "max_pending: 20MB",
            "MaxPending: old=67108864, new=20971520",
        ),
        ("", "server_name: foo", "ServerName: old=, new=foo"),
        (
            "http_port: -1",
            "http_port: 8222",
            "HTTPPort: old=-1, new=8222",
        ),
        ("https_port: 8222", "", "HTTPSPort: old=8222, new=0"),
        (
            "http: \"127.0.0.1:-1\"",
            "http: -1",
            "HTTPHost: old=127.0.0.1, new=0.0.0.0",
        ),
        (
            "http_port: -1",
            "http_port: -1, http_base_path: a",
            "HTTPBasePath: old=, new=a",
        ),
        (
            "",
            "max_closed_clients: 5",
            "MaxClosedClients: old=10000, new=5",
        ),
        (
            "",
            "lame_duck_duration: 40s",
            "LameDuckDuration: old=2m0s, new=40s",
        ),
        (
            "",
            "lame_duck_grace_period: 5s",
            "LameDuckGracePeriod: old=10s, new=5s",
        ),
        (
            "",
            "no_header_support: true",
            "NoHeaderSupport: old=false, new=true",
        ),
        (
            "",
            "listen: \"127.0.0.1:4333\"",
            "Host: old=0.0.0.0, new=127.0.0.1",
        ),
        ("", "port: 4333", "Port: old=4222, new=4333"),
        ("", "log_size_limit: 5000", "LogSizeLimit: old=0, new=5000"),
        (
            "",
            "accounts { A {} }, system_account: A",
            "SystemAccount: old=, new=A",
        ),
        (
            "accounts { A {} }, system_account: A",
            "accounts { A {} }",
            "SystemAccount: old=A, new=",
        ),
        (
            "authorization { users: [{user: a, password: b}] }",
            "authorization { users: [{user: a, password: b}] }, no_auth_user: a",
            "NoAuthUser: old=, new=a",
        ),
        (
            "authorization { users: [{user: a, password: b}] }, no_auth_user: a",
            "authorization { users: [{user: a, password: b}] }",
            "NoAuthUser: old=a, new=",
        ),
        ("shards: 1", "shards: 2", "Shards: old=1, new=2"),
    ] {
        let text = format!("config reload not supported for {text}");
        assert_eq!(between(old, new), Err(text));
    }
}

#[test]
fn no_auth_user_may_be_removed_with_its_user() {
    let old = "authorization { users: [{user: a, password: b}, {user: c, password: d}] }, no_auth_user: a";
    let new = "authorization { users: [{user: c, password: d}] }";
    assert_eq!(
        between(old, new),
        Ok(vec!["Reloaded: authorization users".to_owned()])
    );
    let lonely = "accounts { $SYS { users: [{user: s, password: s}] } }";
    let told = between(lonely, "").expect("the user that was made for it is nobody's business");
    assert_eq!(told, ["Reloaded: authorization users"]);
}

#[test]
fn no_line_shows_a_secret() {
    let old = "authorization { user: a, password: swordfish }";
    for new in [
        "authorization { user: a, password: sesame }",
        "authorization { token: sesame }",
        "authorization { users: [{user: a, password: sesame}] }",
        "accounts { A { users: [{user: a, password: sesame}] } }",
    ] {
        let lines = between(old, new).expect("it may change").join("\n");
        assert!(!lines.is_empty());
        assert!(
            !lines.contains("swordfish") && !lines.contains("sesame"),
            "{lines}"
        );
    }
}

#[test]
fn replication_ends_only_with_jetstream_and_cannot_begin() {
    let cluster = "cluster { name: C, port: 6222, routes: ['nats://b:6222'] }";
    let [single, routed, both] = [
        "jetstream {}",
        cluster,
        &format!("jetstream {{}}, {cluster}"),
    ]
    .map(|text| format!("server_name: a, {text}"));
    between(&both, &routed).expect("a server of a cluster may turn JetStream off");
    for (old, new) in [(&single, &both), (&both, &single)] {
        let why = between(old, new).expect_err("a refusal");
        assert!(why.contains("cannot be turned"), "{why}");
    }
}
