//! The `console` key, and the flag that overrides it.

use super::{configure, options, rejected};
use crate::config::reload::changes;
use crate::model::ConnectionType;

const TLS: &str = "cert_file: a.pem, key_file: a.key";

#[test]
fn the_console_is_for_this_machine_unless_a_host_is_named() {
    assert_eq!(options("port: 1").console, None);
    assert_eq!(options("console: 0").console, None);
    for (text, host, is_warned_of) in [
        ("console: 8280", "127.0.0.1", false),
        ("host: 0.0.0.0, console: ':8280'", "127.0.0.1", false),
        ("console { listen: '[::1]:8280' }", "::1", false),
        ("console: '0.0.0.0:8280'", "0.0.0.0", true),
    ] {
        let options = options(text);
        let warnings = options.warnings().join("\n");
        assert_eq!(warnings.contains("console"), is_warned_of, "{text}");
        let console = options.console.expect("a console");
        assert_eq!((&*console.host, console.port), (host, 8280), "{text}");
    }
    assert_eq!(rejected("console {}"), "console needs a port in listen");
}

#[test]
fn the_flag_replaces_only_the_address() {
    let file = "console { listen: '0.0.0.0:1', allowed_origins: 'https://a.example' }";
    let with = |address| {
        let configured = configure(&["-c", "a.conf", "--console", address], file);
        configured.expect("a valid file").options.console
    };
    let console = with("2").expect("a console");
    assert_eq!((&*console.host, console.port), ("127.0.0.1", 2));
    assert_eq!(console.allowed_origins.len(), 1);
    assert_eq!(with("0"), None);
}

#[test]
fn the_console_is_no_way_around_client_certificates() {
    let clients = format!("tls {{ {TLS}, verify: true }}");
    for users in ["", "accounts { $SYS { users: [{user: a, password: b}] } }"] {
        let reason = rejected(&format!("{clients}\n{users}\nconsole: 1"));
        assert!(reason.contains("console needs tls"), "{reason}");
        let own = options(&format!(
            "{clients}\n{users}\nconsole {{ listen: 1, {clients} }}"
        ));
        assert!(own.tls_of(ConnectionType::Console).is_some());
    }
    let with_password = format!("{clients}\nauthorization {{ token: t }}\nconsole: 1");
    assert_eq!(
        options(&with_password).tls_of(ConnectionType::Console),
        None
    );
}

#[test]
fn a_reload_changes_the_origins_but_not_the_address() {
    let old = options("console: 1");
    let with_origin = options("console { listen: 1, allowed_origins: 'https://a.example' }");
    let told = vec!["Reloaded: console allowed_origins".to_owned()];
    assert_eq!(changes(&old, &with_origin), Ok(told));
    let with_tls = format!("console {{ listen: 1, tls {{ {TLS} }} }}");
    for other in ["console: 2", "console: 0", &with_tls] {
        assert!(changes(&old, &options(other)).is_err(), "{other}");
    }
}
