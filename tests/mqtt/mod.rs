//! MQTT with real processes. A test with [`BOTH`] also runs on nats-server, which has only 3.1.1.
//!
//! `MQTT_SESSION_STORES=4` gives each account so many session stores. `scripts/test` lists the
//! tests that hold only for one.

mod clean_members;
mod consumers;
mod cut_off;
pub(crate) mod device;
mod expiry;
mod floods;
mod full_store;
mod leaf_permissions;
mod logins;
mod malformed;
mod messages;
mod missing_copies;
mod narrow_links;
mod passed_on;
mod rejections;
mod reloads;
mod resuming;
mod saved_wills;
mod servers;
mod sessions;
mod shared;
mod shared_over_leaf;
mod spreading;
mod version_5;
mod watching;

use crate::links::nodes::{Brand, Node};

pub(crate) const OURS: [Brand; 2] = [Brand::Trunkline(1), Brand::Trunkline(2)];
pub(crate) const BOTH: [Brand; 3] = [OURS[0], OURS[1], Brand::NatsServer];

/// A server with JetStream. `inside` is in the block `mqtt`, and `outside` beside it.
pub(crate) fn config(inside: &str, outside: &str) -> String {
    format!("jetstream {{ @store }}\nmqtt {{ @mqtt, js_api_timeout: 60s\n{inside} }}\n{outside}")
}

pub(crate) fn server(brand: Brand, inside: &str, outside: &str) -> Node {
    Node::start(brand, "one", &config(inside, outside))
}

fn plain(brand: Brand) -> Node {
    server(brand, "", "")
}

/// The names of the streams of all session stores.
fn streams_of(node: &Node) -> Vec<String> {
    let names = node.client().must("STREAM.NAMES", "")["streams"].take();
    let names = names.as_array().into_iter().flatten();
    let names = names.filter_map(|name| name.as_str().map(str::to_owned));
    names.filter(|it| it.starts_with("$MQTT_keeper")).collect()
}

/// The queued and retained messages of all session stores.
fn messages_in(node: &Node) -> u64 {
    let mut client = node.client();
    let count = |stream: &String| client.state(stream)["messages"].as_u64().expect("a count");
    streams_of(node).iter().map(count).sum()
}
