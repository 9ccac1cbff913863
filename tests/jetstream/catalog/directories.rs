//! The directories of a store, on the disks and under the names that operators have.

use super::tools::*;
use crate::support::filter::assert_root;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Folder, Launch, Server, http, require, wait_until};
use serde_json::json;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

on_both_servers!(the_directory_that_varz_shows_has_the_streams);

fn start_in(launch: Launch, store: &Path) -> Server {
    let launch = launch.flags(["-js", "-m", "-1", "-sd", &store.to_string_lossy()]);
    launch.start().expect("the server starts")
}

fn stop(mut server: Server) {
    server.stop("INT", PATIENCE).expect("the server ends");
}

/// Accounts with JetStream. The user of each has its place in the list as its name: `u0` and so on.
fn accounts(names: &[&str]) -> String {
    let account = |(place, name)| {
        format!("{name:?}: {{ jetstream: enabled, users: [{{ user: u{place}, password: p }}] }}\n")
    };
    let all: String = names.iter().enumerate().map(account).collect();
    format!("accounts {{\n{all}}}")
}

#[test]
fn names_that_differ_in_case_have_directories_that_differ_in_more() {
    // The store has a file of the last name.
    let names = ["shop", "SHOP", "Shop", "trunkline"];
    let mut server = StoringServer::start(Launch::trunkline(2).config_line(&accounts(&names)));
    let users = [("u0", 1), ("u1", 2), ("u2", 3), ("u3", 4)];
    for (user, count) in users {
        let mut client = server.client_of(user);
        fill(&mut client, "orders", "lower", count);
        fill(&mut client, "ORDERS", "upper", 2 * count);
        server.restart("INT");
    }
    let root = entries(&server.store().join("jetstream"));
    let streams = root
        .iter()
        .flat_map(|account| entries(&account.join("streams")));
    let paths: Vec<_> = streams.chain(root.iter().cloned()).collect();
    let folded = paths
        .iter()
        .map(|path| path.to_string_lossy().to_lowercase());
    let folded = folded.filter(|path| !path.contains("%history"));
    assert_eq!(folded.collect::<BTreeSet<_>>().len(), 8 + 5, "{paths:?}");
    for (user, count) in users {
        let mut client = server.client_of(user);
        assert_eq!(client.state("orders")["messages"], count);
        assert_eq!(client.state("ORDERS")["messages"], 2 * count);
    }
}

#[test]
fn the_directories_of_an_account_go_with_its_last_stream() {
    let launch = Launch::trunkline(2).config_line(&accounts(&["shop", "notes"]));
    let mut server = StoringServer::start(launch);
    let root = server.store().join("jetstream");
    let mut shop = server.client_of("u0");
    let mut notes = server.client_of("u1");
    fill(&mut shop, "A", "a", 1);
    fill(&mut shop, "B", "b", 1);
    shop.must("STREAM.DELETE.A", "");
    assert_eq!(entries(&streams_of(&server, "shop")).len(), 1);
    shop.must("STREAM.DELETE.B", "");
    assert!(!root.join("shop").exists());

    fill(&mut notes, "A", "a", 1);
    fs::write(root.join("notes/README"), "").expect("a file");
    notes.must("STREAM.DELETE.A", "");
    assert!(streams_of(&server, "notes").is_dir() && root.join("notes/README").exists());

    fill(&mut shop, "A", "a", 2);
    server.restart("KILL");
    assert_eq!(server.client_of("u0").state("A")["messages"], 2);
}

#[test]
fn accounts_keep_the_directories_that_they_have() {
    let launch = Launch::trunkline(1).config_line(&accounts(&["shop", "SHOP"]));
    let mut server = StoringServer::start(launch);
    fill(&mut server.client_of("u1"), "S", "s", 1);
    server.stop("INT");
    let store = server.store().join("jetstream");
    fs::create_dir_all(store.join("shop/streams")).expect("a directory");
    fs::write(store.join("trunkline"), "trunkline store 1\n").expect("a format");
    server.start_again();
    fill(&mut server.client_of("u0"), "S", "s", 2);
    assert_eq!(server.client_of("u1").store("s", b"")["seq"], 2);
    for account in ["shop", "SHOP"] {
        assert_eq!(entries(&streams_of(&server, account)).len(), 1);
    }
}

#[test]
fn an_account_whose_name_is_too_long_for_a_directory_is_reported() {
    let names = ["a".repeat(255), "b".repeat(256), "%".repeat(86)];
    let launch = Launch::trunkline(1).config_line(&accounts(&names.each_ref().map(|name| &**name)));
    let server = StoringServer::start(launch);
    fill(&mut server.client_of("u0"), &"S".repeat(255), "s", 1);
    for user in ["u1", "u2"] {
        let mut client = server.client_of(user);
        let rejected = client.api("STREAM.CREATE.S", r#"{"name":"S"}"#);
        assert_eq!(error_code(&rejected), 10049);
        client.add_stream("S", r#""storage":"memory""#);
    }
    assert_eq!(status(server.server(), "/healthz"), 200);
}

fn the_directory_that_varz_shows_has_the_streams(launch: Launch) {
    let store = Folder::create().expect("a folder");
    let shown = |server: &Server| {
        let varz = http::get(server.monitor(), "/varz").expect("a page").json();
        let directory = varz["jetstream"]["config"]["store_dir"].as_str();
        Path::new(directory.expect("a directory")).to_owned()
    };
    let mut server = start_in(launch.clone(), store.path());
    fill(&mut ApiClient::join(&server, ""), "S", "s", 3);
    for _ in 0..2 {
        let directory = shown(&server);
        stop(server);
        server = start_in(launch.clone(), &directory);
        assert_eq!(ApiClient::join(&server, "").state("S")["messages"], 3);
    }
}

#[test]
fn a_store_under_another_name_is_not_taken_for_an_empty_directory() {
    let store = Folder::create().expect("a folder");
    stop(start_in(Launch::trunkline(1), store.path()));
    let volume = store.path().join("volume");
    fs::rename(store.path().join("jetstream"), &volume).expect("a store");
    let launch = Launch::trunkline(1).flags(["-js", "-sd", &volume.to_string_lossy()]);
    let rejection = launch.start().expect_err("the start fails");
    assert!(
        rejection.contains("directly contains the files of a store"),
        "{rejection}"
    );
    assert!(!volume.join("jetstream").exists());
}

#[test]
#[ignore = "needs root"]
fn a_new_relative_directory_has_the_limit_of_its_disk() {
    assert_root();
    let disk = Folder::create().expect("a folder");
    let launch = Launch::trunkline(1).small_disk(disk.path(), 64 << 20);
    let launch = launch.prelude(&format!("cd {:?}", disk.path()));
    let server = start_in(launch, Path::new("data"));
    let varz = http::get(server.monitor(), "/varz").expect("a page").json();
    let limit = varz["jetstream"]["config"]["max_storage"].as_u64();
    assert!(
        limit.is_some_and(|limit| (1..64 << 20).contains(&limit)),
        "{limit:?}"
    );
}

#[test]
fn all_directories_that_lead_to_a_new_store_are_synced() {
    require("strace");
    let folder = Folder::create().expect("a folder");
    let trace = folder.path().join("trace");
    let store = folder.path().join("a/b/c");
    let traced = format!(r#"exec strace -D -y -e trace=fsync -o {trace:?} "$0" "$@""#);
    let _server = start_in(Launch::trunkline(1).prelude(&traced), &store);
    let calls = || fs::read_to_string(&trace).unwrap_or_default();
    assert!(wait_until(PATIENCE, || calls().contains("/trunkline>")));
    for directory in store.join("jetstream").ancestors().take(5) {
        let synced = format!("<{}>", directory.display());
        assert!(calls().contains(&synced), "{synced} in {}", calls());
    }
}

/// Needs root. The stream is in the lower layer, as in the image of a container.
#[test]
#[ignore = "needs root"]
fn a_stream_can_be_deleted_on_overlayfs() {
    assert_root();
    let folder = Folder::create().expect("a folder");
    let layers = ["lower", "upper", "work", "merged"].map(|name| folder.path().join(name));
    for layer in &layers {
        fs::create_dir(layer).expect("a directory");
    }
    let server = start_in(Launch::trunkline(1), &layers[0]);
    fill(&mut ApiClient::join(&server, ""), "S", "s", 3);
    stop(server);
    let [lower, upper, work, merged] = layers.each_ref().map(|layer| layer.display());
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work},redirect_dir=off");
    let mount = format!("mount -t overlay -o {options} overlay {merged}");
    let prelude = format!(r#"exec unshare -m sh -c '{mount} && exec "$0" "$@"' "$0" "$@""#);
    let start = || start_in(Launch::trunkline(1).prelude(&prelude), &layers[3]);
    let server = start();
    let deleted = ApiClient::join(&server, "").must("STREAM.DELETE.S", "");
    assert_eq!(deleted["success"], true);
    drop(server);
    let server = start();
    assert_eq!(
        ApiClient::join(&server, "").must("STREAM.NAMES", "")["total"],
        0
    );
    assert_eq!(status(&server, "/healthz"), 200);
}

#[test]
fn a_start_ends_a_deletion_that_could_not_rename_the_directory() {
    let mut server = StoringServer::start(Launch::trunkline(1));
    fill(&mut server.client(), "S", "s", 3);
    server.stop("INT");
    let stream = only_stream(&server);
    fs::write(stream.join("deleted"), "").expect("a file");
    server.start_again();
    assert_eq!(
        server.client().must("STREAM.NAMES", "")["streams"],
        json!(null)
    );
    assert!(!stream.exists());
}
