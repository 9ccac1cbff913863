//! Tests of configuration files: which keys exist, and which value takes precedence.
//!
//! `tests/commands/config_files` checks that whole files are accepted or rejected as by
//! nats-server.

use super::*;
use crate::config::{Action, Identity, parse_command_line};
use crate::model::Auth;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

mod blocks;
mod console;
mod crossings;
mod edges;
mod jetstream;
mod restrictions;
mod streaming;
mod tls;

/// One file, `a.conf`, and an empty environment.
pub(super) struct OneFile<'a>(&'a str);

impl ConfigEnv for OneFile<'_> {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        match path {
            "a.conf" => Ok(self.0.as_bytes().to_vec()),
            _ => Err(format!("open {path}: no such file or directory")),
        }
    }

    fn variable(&self, _name: &str) -> Option<String> {
        None
    }
}

pub(super) fn configure(words: &[&str], text: &str) -> Result<LoadedConfig, String> {
    let words: Vec<OsString> = words.iter().map(OsString::from).collect();
    let identity = Identity::from_argv0(Some(OsStr::new("trunkline")));
    match parse_command_line(&identity, &words, &OneFile(text)) {
        Ok(Action::Configure(request)) => request.configure(&OneFile(text)).map_err(|faults| {
            let reasons: Vec<String> = faults.into_iter().map(|fault| fault.reason).collect();
            reasons.join("\n")
        }),
        other => panic!("{words:?}: {other:?}"),
    }
}

pub(super) fn options(text: &str) -> Options {
    match configure(&["-c", "a.conf"], text) {
        Ok(configured) => configured.options,
        Err(reasons) => panic!("{text}: {reasons}"),
    }
}

/// The notes for a file that passes `-t`.
pub(super) fn noted(text: &str) -> String {
    let configured = configure(&["-t", "-c", "a.conf"], text).expect("a valid file");
    let file = configured.options.config_file.expect("a file");
    file.notes.join("\n")
}

pub(super) fn rejected(text: &str) -> String {
    configure(&["-c", "a.conf"], text).expect_err("a refusal")
}

#[test]
fn values_reach_their_options() {
    let options = options(
        "listen: '127.0.0.1:-1'\nserver_name: x\nclient_advertise: 'h:1'\npid_file: p\nports_file_dir: d\n\
         debug: on, trace_verbose: yes, logtime: no, logtime_utc: true\nlog_file: l\nlog_size_limit: 1kb\n\
         max_traced_msg_len: 5\nmax_payload: 2mb\nmax_pending: 3mb\nmax_connections: 4\nmax_control_line: 1k\n\
         max_subs: 6\nmax_sub_tokens: 7\nwrite_deadline: '8s'\nping_interval: '9m'\nping_max: 10\n\
         no_header_support: true\nno_fast_producer_stall: true\nlame_duck_duration: '1h'\n\
         lame_duck_grace_period: '20s'\nshards: 2\nspin_us: 0\n\
         authorization { user: u, password: p, timeout: 1.5 }",
    );
    assert_eq!((options.host.as_str(), options.port), ("127.0.0.1", 0));
    assert_eq!(options.server_name.as_deref(), Some("x"));
    assert!(options.client_advertise.is_some());
    assert!(options.pid_file.is_some() && options.ports_file_dir.is_some());
    assert!(options.debug && options.trace && options.trace_verbose);
    assert!(!options.logtime && options.logtime_utc && options.log_file.is_some());
    assert_eq!(
        (options.log_size_limit, options.max_traced_msg_len),
        (1024, 5)
    );
    assert_eq!(
        (options.max_payload, options.max_pending),
        (2 << 20, 3 << 20)
    );
    assert_eq!(
        (options.max_connections, options.max_control_line),
        (4, 1000)
    );
    assert_eq!((options.max_subscriptions, options.max_sub_tokens), (6, 7));
    assert_eq!(options.write_deadline, Duration::from_secs(8));
    assert_eq!(
        (options.ping_interval, options.ping_max),
        (Duration::from_secs(540), 10)
    );
    assert!(options.no_header_support && options.no_fast_producer_stall);
    assert_eq!(options.lame_duck_duration, Duration::from_secs(3600));
    assert_eq!(options.lame_duck_grace_period, Duration::from_secs(20));
    assert_eq!((options.shards, options.spin_us), (Some(2), 0));
    assert!(matches!(options.auth, Auth::UserPassword { ref user, .. } if user == "u"));
    assert_eq!(options.auth_timeout, Duration::from_millis(1500));
    let file = options.config_file.expect("the file's name");
    assert!(file.path == "a.conf" && file.digest.starts_with("sha256:"));
}

#[test]
fn flags_win_over_the_file() {
    let text = "port: 1\nserver_name: x\ndebug: true\nauthorization { user: u, password: p }";
    for words in [
        &["-p", "2", "-c", "a.conf", "--user", "v", "-D=false"][..],
        &["-c", "a.conf", "-D=false", "--user", "v", "-p", "2"],
    ] {
        let options = configure(words, text).expect("options").options;
        assert_eq!((options.port, options.debug), (2, false));
        assert_eq!(options.server_name.as_deref(), Some("x"));
        let Auth::UserPassword { user, password } = options.auth else {
            panic!("one user");
        };
        assert_eq!((user.as_str(), password.expose()), ("v", "p"));
    }
    let both = configure(&["-c", "a.conf", "--auth", "t"], text).expect_err("a refusal");
    assert_eq!(both, "Cannot have a user/pass and token");
}

#[test]
fn zero_and_minus_one_mean_the_same_as_in_nats_server() {
    let options =
        options("port: 0\nmax_payload: 0\nping_interval: '0s'\nmax_connections: 0\nmax_subs: -1");
    assert_eq!((options.port, options.max_payload), (4222, 1 << 20));
    assert_eq!(options.ping_interval, Duration::from_secs(120));
    assert_eq!(
        (options.max_connections, options.max_subscriptions),
        (0, -1)
    );
    assert_eq!(options.reported_max_connections(), -1);
}

/// nats-server accepts shorter times, but a shard's clock counts milliseconds.
#[test]
fn times_below_a_millisecond_become_one_millisecond() {
    let options = options(
        "write_deadline: '1ns'\nping_interval: '1us'\nlame_duck_grace_period: '999us'\n\
         authorization { user: u, password: p, timeout: 0.000001 }",
    );
    for time in [
        options.write_deadline,
        options.ping_interval,
        options.lame_duck_grace_period,
        options.auth_timeout,
    ] {
        assert_eq!(time, Duration::from_millis(1));
    }
}

#[test]
fn warnings_fail_a_check_but_not_a_start() {
    let text = "ping_interval: 20";
    let configured = configure(&["-c", "a.conf"], text).expect("options");
    assert_eq!(configured.warnings.len(), 1);
    assert_eq!(configured.options.ping_interval, Duration::from_secs(20));
    let reasons = configure(&["-t", "-c", "a.conf"], text).expect_err("a refusal");
    assert!(
        reasons.contains("should be converted to a duration"),
        "{reasons}"
    );
    let configured = configure(&["-c", "a.conf"], "# nothing").expect("options");
    assert_eq!(configured.warnings.len(), 1);
}

#[test]
fn an_error_says_which_values_are_right() {
    for (text, reason) in [
        (
            "port: 1.5",
            "port must be a whole number, -1 to 65535, not a number with a fraction",
        ),
        ("Port: -2", "invalid value -2 for Port: must be -1 to 65535"),
        ("debug: 'true'", "debug must be true or false, not a text"),
        (
            "server_name: true",
            "server_name must be a text, not a boolean; put it in quotes",
        ),
        ("server_name: [a]", "server_name must be a text, not a list"),
        (
            "max_pending: '1MB'",
            "max_pending must be a size such as 512k or 8MB, at least 1, not a text; leave out the quotes",
        ),
        (
            "write_deadline: {}",
            "write_deadline must be a duration such as \"2m\", 1ms to 8760h0m0s, not a map",
        ),
        (
            "write_deadline: '1y'",
            "invalid value \"1y\" for write_deadline: expected a duration such as 2m, 1h30m or 500ms",
        ),
        (
            "ping_interval: '9000h'",
            "invalid value \"9000h\" for ping_interval: must be 1ms to 8760h0m0s",
        ),
        (
            "authorization { timeout: -1 }",
            "invalid value -1 for timeout: must not be negative",
        ),
        (
            "lame_duck_duration: 60",
            "lame_duck_duration must be a duration such as \"2m\", 1ms to 8760h0m0s, not a whole number",
        ),
        (
            "listen: '::1:4222'",
            "could not parse address string \"::1:4222\": expected host:port, an IPv6 host in brackets",
        ),
        ("listen: 'h:x'", "could not parse port \"x\""),
        (
            "listen: 'h:65536'",
            "listen: the port must be -1 to 65535, not 65536",
        ),
        (
            "client_advertise: ':'",
            "invalid value \":\" for client_advertise: expected host or host:port",
        ),
        (
            "write_timeout: never",
            "invalid value \"never\" for write_timeout: must be default, close or retry",
        ),
        (
            "authorization { timeout: [] }",
            "timeout must be a duration such as \"2m\", 1ms to 8760h0m0s, not a list",
        ),
        (
            "max_closed_clients: x",
            "max_closed_clients must be a whole number, 1 to 1000000, not a text",
        ),
        (
            "max_pending: 1.5MB",
            "1.5MB is not a valid size: write it without a fraction, as 1572864",
        ),
        (
            "max_pending: '1.5MB'",
            "max_pending must be a size such as 512k or 8MB, at least 1, not a text; write it without a fraction, as 1572864",
        ),
        (
            "max_closed_clients: 1000/s",
            "max_closed_clients must be a whole number, 1 to 1000000, not a text; write 1000, without /s",
        ),
        (
            "authorization: []",
            "authorization must be a map, not a list",
        ),
        ("user: x", "unknown field \"user\""),
        (
            "tsl { a: 1 }",
            "unknown field \"tsl\"; did you mean \"tls\"?",
        ),
        (
            "authorisation { user: x }",
            "unknown field \"authorisation\"; did you mean \"authorization\"?",
        ),
        (
            "authorization { usres: [] }",
            "unknown field \"usres\"; did you mean \"users\"?",
        ),
        (
            "authorization { auth_callout {} }",
            "Authorization callouts require an issuer to be specified\n\
             Authorization callouts require authorized users to be specified",
        ),
        ("authorization { password: x }", "a password needs a user"),
    ] {
        assert_eq!(rejected(text), reason, "{text}");
    }
}

#[test]
fn all_mistakes_are_reported_at_once_up_to_a_limit() {
    assert_eq!(rejected("a: 1\nb: 2\nport: x").lines().count(), 3);
    let text: String = (0..100).map(|key| format!("k{key}: 1\n")).collect();
    let reasons = rejected(&text);
    assert_eq!(reasons.lines().count(), ERRORS_MAX + 1);
    assert!(reasons.ends_with("and more"));
}

#[test]
fn keys_that_variables_refer_to_need_not_be_options() {
    let options = options("P: 5\nauthorization { S: x, user: $S, password: $S }\nport: $P");
    assert_eq!(options.port, 5);
    assert_eq!(rejected("P: 5"), "unknown field \"P\"");
}

#[test]
fn every_row_has_the_flags_and_keys_that_its_kind_needs() {
    for row in rows() {
        let has_key = !row.keys.is_empty();
        assert!(has_key || !row.flags.is_empty(), "a row without a name");
        match row.kind {
            OptionKind::Request(_) => assert!(!has_key, "{}", row.name()),
            OptionKind::Address(..) | OptionKind::Block(..) => {
                assert!(has_key && row.flags.is_empty(), "{}", row.name());
            }
            _ => {}
        }
        for key in row.keys {
            assert_eq!(*key, key.to_lowercase());
            assert!(!is_section(key), "{key} is an option and a section");
        }
    }
}

/// Covers the keys of nats-server's `processConfigFileLine` and `parseAuthorization`. Each is
/// supported, deliberately ignored, or rejected by name.
#[test]
fn every_key_of_nats_server_is_known() {
    for key in NATS_SERVER_KEYS.split_whitespace() {
        assert!(find_key(key).is_some(), "{key}");
    }
}

const NATS_SERVER_KEYS: &str = "
    listen client_advertise port server_name host net debug trace trace_verbose trace_headers logtime logtime_utc
    mappings maps disable_sublist_cache no_sublist_cache accounts default_sentinel http https http_port monitor_port
    https_port http_base_path cluster gateway leaf leafnodes store_dir storedir jetstream logfile log_file
    logfile_size_limit log_size_limit logfile_max_num log_max_num syslog remote_syslog pidfile pid_file ports_file_dir
    prof_port prof_block_rate max_control_line max_payload max_pending proxy_protocol max_connections max_conn
    max_traced_msg_len max_subscriptions max_subs max_sub_tokens max_subscription_tokens ping_interval ping_max tls ocsp
    allow_non_tls write_deadline write_timeout lame_duck_duration lame_duck_grace_period operator operators roots root
    root_operators root_operator resolver account_resolver accounts_resolver resolver_tls resolver_preload
    resolver_pinned_accounts no_auth_user system_account system no_system_account no_system no_sys_acc no_header_support
    trusted trusted_keys connect_error_reports reconnect_error_reports websocket ws mqtt server_tags server_metadata
    feature_flags default_js_domain ocsp_cache no_fast_producer_stall max_closed_clients proxies
    authorization.user authorization.username authorization.pass authorization.password authorization.token
    authorization.timeout authorization.users authorization.default_permission authorization.default_permissions
    authorization.permissions authorization.auth_callout authorization.auth_hook authorization.proxy_required";
