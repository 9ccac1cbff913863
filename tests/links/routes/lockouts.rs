//! A reload that changes which servers are let in applies to those that are linked.

use crate::links::mesh::{Config, Kind, LONG, Mesh, QUIET, links, poll};
use crate::support::{Certificates, Launch, Server};
use data_encoding::HEXLOWER;
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use sha2::{Digest, Sha256};
use std::time::Duration;

on_both_servers!(
    a_new_login_locks_out_a_linked_server,
    a_login_that_still_holds_keeps_the_links,
    new_rules_for_certificates_lock_out_a_linked_server,
);

fn login(password: &str) -> String {
    format!("authorization {{ user: r, password: {password:?}, timeout: 20 }}")
}

/// The second server dials the first one with the password `old`.
fn pair(launch: &Launch, clusters: [&str; 2]) -> [Server; 2] {
    let start = |name, cluster, seeds: &[&Server]| {
        let config = text(name, cluster, "r:old@", seeds);
        let launch = launch.clone().flags(["-m", "-1"]).config_line(&config);
        launch.start().expect("the server starts")
    };
    let first = start("a", clusters[0], &[]);
    let second = start("b", clusters[1], &[&first]);
    let servers = [first, second];
    await_links(&servers, 4);
    servers
}

fn text(name: &str, cluster: &str, login: &str, seeds: &[&Server]) -> String {
    Config {
        cluster,
        more: "",
        login,
    }
    .text(name, seeds)
}

fn await_links(servers: &[Server], count: usize) {
    let has_them = poll(|| servers.iter().all(|server| links(server).len() == count));
    assert!(has_them, "{}\n{}", servers[0].log(), servers[1].log());
}

fn a_new_login_locks_out_a_linked_server(launch: Launch) {
    let hash = bcrypt::hash("new", 4).expect("a hash");
    for (before, after) in [(login("old"), "new"), (String::new(), &hash)] {
        let servers = pair(&launch, [&before, ""]);
        let [first, second] = &servers;
        assert_eq!(first.reload(&text("a", &login(after), "", &[])), Ok(true));
        await_links(&servers, 0);
        assert_eq!(second.reload(&text("b", "", "r:new@", &[first])), Ok(true));
        await_links(&servers, 4);
    }
}

fn a_login_that_still_holds_keeps_the_links(launch: Launch) {
    let servers = pair(&launch, [&login("old"), &login("old")]);
    let [first, second] = &servers;
    let numbers = || {
        let mut numbers: Vec<_> = links(first)
            .iter()
            .map(|link| link["rid"].as_u64())
            .collect();
        numbers.sort_unstable();
        numbers
    };
    let before = numbers();
    let hash = bcrypt::hash("old", 4).expect("a hash");
    assert_eq!(first.reload(&text("a", &login(&hash), "", &[])), Ok(true));
    // The first server has not logged in at the second one.
    assert_eq!(
        second.reload(&text("b", &login("new"), "r:old@", &[first])),
        Ok(true)
    );
    // The links are judged after the reload has ended.
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(numbers(), before);
}

fn new_rules_for_certificates_lock_out_a_linked_server(launch: Launch) {
    let certificates = Certificates::create();
    certificates.issue(
        "server",
        &CertificateParams::new(["localhost".to_owned()]).expect("a name"),
    );
    let key = std::fs::read_to_string(certificates.path("server.key")).expect("a file");
    let key = KeyPair::from_pem(&key)
        .expect("a key")
        .subject_public_key_info();
    let tls = |more: &str| {
        let authority = certificates.path("ca.pem");
        certificates.block(&format!("ca_file: {authority:?}, timeout: 20, {more}"))
    };
    let pinned = |pin: &[u8]| tls(&format!("pinned_certs: [{:?}]", HEXLOWER.encode(pin)));
    let mapped = |user| {
        format!(
            "{}\nauthorization {{ user: {user} }}",
            tls("verify_and_map: true")
        )
    };
    let own = pinned(&Sha256::digest(key));
    let other = pinned(&[0; 32]);
    for (index, before, after) in [
        (0, &own, &other),
        (1, &own, &other),
        (0, &mapped("localhost"), &mapped("other")),
    ] {
        let servers = pair(&launch, [before, before]);
        let config = match index {
            0 => text("a", after, "", &[]),
            _ => text("b", after, "r:old@", &[&servers[0]]),
        };
        assert_eq!(servers[index].reload(&config), Ok(true));
        await_links(&servers, 0);
    }
}

/// Two of the servers know each other by gossip only.
#[test]
fn a_mesh_is_whole_again_when_all_servers_have_the_new_password() {
    let old = login("old");
    let new = login("new");
    let config = Config {
        cluster: &old,
        more: "",
        login: "r:old@",
    };
    let mesh = Mesh::new(&[Kind::Trunkline(1); 3], config);
    for (index, server) in mesh.servers.iter().enumerate() {
        let seeds = mesh.servers.first().filter(|_| index > 0);
        let config = text(&format!("s{index}"), &new, "r:new@", seeds.as_slice());
        assert_eq!(server.reload(&config), Ok(true));
    }
    assert!(mesh.servers[0].logs_within("authentication error", LONG));
    mesh.await_links(4);
    mesh.settle(QUIET);
}
