//! The blocks `leafnodes` and `gateway`, and `default_js_domain`.

use super::{noted, options, rejected};
use crate::config::cluster::Compression;
use crate::config::reload::changes;
use crate::model::{Auth, ConnectionType};
use std::time::Duration;

const REMOTE: &str = "leafnodes { remotes: [{url: 'nats://hub'}] }";

#[test]
fn remotes_take_the_defaults_of_their_block() {
    let options = options(
        "server_name: shop, accounts { A {} }, leafnodes { compression: off, remotes: [\
         {urls: ['ws://a/x', 'wss://b:443'], account: A, compression: true, deny_import: 'a.>'},\
         {url: 'tls://c', dial_timeout: '7s', proxy {url: 'https://p'}, tls {insecure: true}}],\
         dial_timeout: '3s' }",
    );
    assert_eq!(options.cluster_name_without_port.as_deref(), Some("shop"));
    let leaf = options.leafnodes.expect("a block");
    assert_eq!((leaf.port, leaf.compression), (None, Compression::Off));
    let [first, second] = &leaf.remotes[..] else {
        panic!("two remotes");
    };
    assert_eq!((&*first.account, &*second.account), ("A", "$G"));
    assert_eq!(first.compression, Compression::AUTO);
    assert_eq!(first.deny_imports, ["a.>"]);
    assert_eq!(first.dial_timeout, Duration::from_secs(3));
    assert_eq!(second.dial_timeout, Duration::from_secs(7));
    let proxy = second.proxy.as_ref().expect("a proxy");
    assert!(proxy.port == 443 && proxy.tls.is_some());
}

#[test]
fn the_users_of_the_block_replace_those_of_clients() {
    let options = options(
        "accounts { A { users: [{user: client, password: x}] } }\n\
         leafnodes { port: -1, authorization { user: leaf, password: y, account: A } }",
    );
    let others: Vec<_> = options.listener_accesses().collect();
    let kinds: Vec<_> = others.iter().map(|(kind, _)| *kind).collect();
    use ConnectionType::{Leafnode, LeafnodeWebsocket};
    assert_eq!(kinds, [Leafnode, LeafnodeWebsocket]);
    let Auth::Users(users) = others[0].1.auth else {
        panic!("users");
    };
    let account = &options.accounts[users[0].account.index()];
    assert_eq!((users.len(), users[0].name()), (1, "leaf"));
    assert!(account.name == "A" && others[0].1.needs_nonce);
}

#[test]
fn a_gateway_names_the_cluster() {
    let gateway = "gateway { name: east, port: -1, gateways: [{name: west, url: 'nats://w'}] }";
    let alone = options(gateway);
    assert_eq!(alone.cluster_name_without_port.as_deref(), Some("east"));
    let west = &alone.gateway.expect("a block").gateways[0];
    assert_eq!(west.urls[0].to_string(), "w:7222");
    let member = options(&format!("{gateway}, cluster {{ port: -1 }}"));
    assert_eq!(member.cluster_name(), Some("east"));
    let other = rejected(&format!("{gateway}, cluster {{ port: -1, name: x }}"));
    assert!(other.starts_with("cluster name conflicts"), "{other}");
}

#[test]
fn mistakes_are_named() {
    let remote = |keys: &str| format!("leafnodes {{ remotes: [{{url: 'nats://a', {keys}}}] }}");
    let leaf = |keys: &str| format!("leafnodes {{ port: -1, {keys} }}");
    for (text, reason) in [
        (remote("account: B"), "cannot find local account \"B\""),
        (remote("urls: ['ws://b']"), "a mix of websocket"),
        (remote("nkey: SUA"), "not a valid seed"),
        (remote("deny_exports: 'a..b'"), "not a valid subject"),
        (remote("proxy {url: 'ftp://p'}"), "must be http or https"),
        (remote("}, {url: 'nats://a'"), "duplicate remote"),
        (leaf("min_version: '2.7.9'"), "at least 2.8.0"),
        (leaf("tls { verify: true }"), "missing 'cert_file'"),
        (
            leaf("authorization { user: a, users: [{user: b}] }"),
            "and a users array",
        ),
        (
            leaf("") + ", gateway { name: a, port: -1 }",
            "require a system account",
        ),
        ("gateway { name: a }".into(), "has no port"),
        ("gateway { port: -1 }".into(), "has no name"),
        ("gateway { name: _, port: -1 }".into(), "is reserved"),
        ("default_js_domain { B: x }".into(), "non existing account"),
    ] {
        let told = rejected(&text);
        assert!(told.contains(reason), "{text}: {told}");
    }
}

#[test]
fn a_block_without_connections_gets_only_a_notice() {
    let text = "leafnodes { tls { nonsense: 1 }, authorization { account: B } }, gateway {}";
    assert_eq!(noted(text).matches("has no effect").count(), 2);
    assert!(!options(text).has_leafs_or_gateways());
    assert!(options("leafnodes { remotes: [] }").has_leafs_or_gateways());
}

#[test]
fn a_default_domain_maps_the_api() {
    let options = options("accounts { A {} }, default_js_domain { A: hub, '$G': '' }");
    let of = |name| options.accounts.iter().find(|one| one.name == name);
    let mapping = &of("A").expect("an account").mappings[0];
    assert_eq!(mapping.source, "$JS.API.INFO");
    assert_eq!(mapping.destinations[0].subject, "$JS.hub.API.INFO");
    assert!(of("$G").expect("an account").mappings.is_empty());
}

#[test]
fn a_reload_changes_remotes_but_no_port() {
    let reload = |old: &str, new: &str| {
        let [old, mut new] = [old, new].map(|text| options(&format!("server_name: a\n{text}")));
        new.carry_over_leafnodes(&old);
        changes(&old, &new).map(|_| new.has_leafs_or_gateways())
    };
    assert_eq!(reload("", REMOTE), Ok(true));
    assert_eq!(reload(REMOTE, ""), Ok(true));
    let cluster = "cluster { port: 6222 }\n";
    let with = |more: &str| format!("{cluster}{more}");
    assert!(reload(cluster, &with(REMOTE)).is_err());
    let prepared = with("leafnodes { remotes: [] }");
    assert_eq!(reload(&prepared, &with(REMOTE)), Ok(true));
    assert!(reload(REMOTE, "leafnodes { port: 7422 }").is_err());
    assert!(reload("leafnodes { port: 7422 }", "").is_err());
    let gateway = |more: &str| format!("gateway {{ name: x, port: 7222, {more} }}");
    let west = gateway("gateways: [{name: west, url: 'nats://w'}]");
    assert_eq!(reload(&gateway(""), &west), Ok(true));
    assert!(reload(&west, &gateway("host: other")).is_err());
}

#[test]
fn many_session_stores_need_space_for_their_messages() {
    let warns = |stores: u8| {
        let text = format!("jetstream {{}}, mqtt {{ port: 1883, session_stores: {stores} }}");
        let warnings = options(&text).warnings();
        warnings.iter().any(|it| it.contains("raise max_pending"))
    };
    assert_eq!([1, 16, 32].map(warns), [false, false, true]);
}
