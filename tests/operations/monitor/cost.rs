//! The work that pages cause, counted in turns of the shards. Pages stay current although they do
//! not wake every shard.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::http::get;
use crate::support::{Folder, Launch, RawClient, Server, wait_until};
use serde_json::Value;

const QUIET: &str = r#"{"verbose":false}"#;

/// A server with JetStream, and one client on its first shard.
struct Scene {
    server: Server,
    client: RawClient,
    _store: Folder,
}

impl Scene {
    fn with_streams(shards: u32, streams: u64) -> Scene {
        let store = Folder::create().expect("a folder");
        let launch = Launch::trunkline(shards)
            .flags(["-m", "-1"])
            .config_line(&format!("jetstream {{ store_dir: {:?} }}", store.path()));
        let server = launch.start().unwrap_or_else(|error| panic!("{error}"));
        let client = server.join(QUIET);
        let mut scene = Scene {
            server,
            client,
            _store: store,
        };

        for number in 0..streams {
            let config = format!(r#"{{"name":"S{number}","storage":"memory"}}"#);
            scene.request(&format!("$JS.API.STREAM.CREATE.S{number}"), &config);
        }
        scene
    }

    fn request(&mut self, subject: &str, body: &str) {
        let response = self.client.ask(subject, body);
        assert!(response.get("error").is_none(), "{response}");
    }

    fn page(&self, path: &str) -> Value {
        let reply = get(self.server.monitor(), path).expect("the server replies");
        assert_eq!(reply.status, 200, "{path}: {}", reply.text());
        reply.json()
    }

    fn turns(&self) -> Vec<u64> {
        let vars = self.page("/debug/vars");
        let shards = vars["shards"].as_array().expect("shards").iter();
        shards
            .map(|shard| shard["turns"].as_u64().expect("turns"))
            .collect()
    }

    /// The turns that each shard takes per request, rounded down.
    fn turns_per_request(&self, path: &str) -> Vec<u64> {
        const REQUESTS: u64 = 100;
        let before = self.turns();
        for _ in 0..REQUESTS {
            self.page(path);
        }

        let after = self.turns();
        let pairs = after.iter().zip(before);
        pairs
            .map(|(after, before)| (after - before) / REQUESTS)
            .collect()
    }
}

#[test]
fn pages_leave_idle_shards_without_connections_asleep() {
    // With three streams, some shards have streams and some have no session at all.
    let scene = Scene::with_streams(8, 3);
    for path in [
        "/healthz",
        "/healthz?js-enabled-only=true",
        "/varz",
        "/jsz",
        "/jsz?accounts=true",
        "/connz",
        "/subsz",
        "/accstatz",
    ] {
        let turns = scene.turns_per_request(path);
        assert_eq!(turns[1..], [0; 7], "{path}");
    }
}

#[test]
fn totals_and_health_take_few_turns_with_many_streams() {
    // A list of these streams takes ten pages, each in a turn of its own.
    let scene = Scene::with_streams(1, 600);
    for path in ["/healthz", "/healthz?account=$G&stream=S7", "/jsz"] {
        let turns = scene.turns_per_request(path)[0];
        assert!(turns < 10, "{path}: {turns}");
    }
}

#[test]
fn pages_show_each_change_on_a_shard_that_was_asleep() {
    const STREAMS: u64 = 24;
    let mut scene = Scene::with_streams(8, STREAMS);
    for number in 0..STREAMS {
        scene.request(&format!("S{number}"), "hello");
        let jsz = scene.page("/jsz");
        assert_eq!(jsz["messages"], number + 1);
        let varz = scene.page("/varz");
        assert_eq!(varz["jetstream"]["stats"]["memory"], jsz["bytes"]);
    }

    let mut clients = Vec::new();
    for count in 2..=8 {
        clients.push(scene.server.join(QUIET));
        assert_eq!(scene.page("/varz")["connections"], count);
        assert_eq!(scene.page("/connz")["total"], count);
    }

    // The shards keep reporting their past connections.
    drop(clients);
    assert!(wait_until(
        TEST_TIMEOUT,
        || scene.page("/varz")["connections"] == 1
    ));
    assert_eq!(scene.page("/varz")["total_connections"], 8);
    assert_eq!(scene.page("/connz?state=closed")["total"], 7);
}
