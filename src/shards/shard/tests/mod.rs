//! Tests that drive a shard by hand: bytes and times go in, and bytes for its clients come out.

mod drains;
mod endings;
mod info;
mod jetstream;
mod lame_duck;
mod logins;
mod memory;
mod pings;
mod publishing;
mod reload;

use super::{Effect, Shard};
use crate::session::settings::Settings;
use std::net::SocketAddr;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ClientNumber, ConnectionId};
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::Options;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_routing::auth::NonceKey;
use trunkline_routing::lanes::{self, Lanes};

/// A shard without peers, and its driver.
#[derive(Debug)]
struct Driven {
    shard: Shard,
    now: MonoTime,
    connected: u64,
    effects: Vec<Effect>,
}

impl Driven {
    fn new(options: &Options) -> Driven {
        let info = ServerInfo::new(options, "TEST");
        let settings =
            Settings::new(options, info, NonceKey::new([0; 32])).expect("valid accounts");
        let lanes = lanes::build(1, 16).pop().expect("one shard");
        Driven::on(lanes, settings)
    }

    /// Two shards whose lanes hold `parcels` parcels.
    fn pair(parcels: usize) -> [Driven; 2] {
        let options = Options::default();
        let info = ServerInfo::new(&options, "TEST");
        let settings =
            Settings::new(&options, info, NonceKey::new([0; 32])).expect("valid accounts");
        let mut lanes = lanes::build(2, parcels).into_iter();
        let mut next = || Driven::on(lanes.next().expect("two"), settings.clone());
        [next(), next()]
    }

    fn on(lanes: Lanes, settings: Settings) -> Driven {
        Driven {
            shard: Shard::new(settings, lanes, Secrets::from_seed(1)),
            now: MonoTime::ZERO,
            connected: 0,
            effects: Vec::new(),
        }
    }

    /// Opens a connection, and consumes its first `INFO`.
    fn connect(&mut self) -> ConnectionId {
        self.connected += 1;
        let address = SocketAddr::from(([127, 0, 0, 1], 7));
        let id = self.shard.connect(ClientNumber(self.connected), address);
        assert!(self.heard(id).starts_with("INFO {"), "it is greeted");
        id
    }

    /// Connects a client, and logs it in.
    fn join(&mut self, connect: &str) -> ConnectionId {
        let id = self.connect();
        self.say(id, &format!("CONNECT {connect}\r\nPING\r\n"));
        assert_eq!(self.heard(id), "PONG\r\n");
        id
    }

    fn say(&mut self, id: ConnectionId, text: &str) {
        self.shard.receive(id, text.as_bytes());
        self.finish_turn();
    }

    /// Advances time, running each timer as it becomes due.
    fn wait(&mut self, time: Duration) {
        let until = self.now.after(time);
        while let Some(at) = self.shard.deadline().filter(|at| *at <= until) {
            self.now = self.now.max(at);
            self.shard.set_now(self.now);
            self.shard.run_timers();
            self.finish_turn();
        }
        self.now = until;
        self.shard.set_now(until);
    }

    fn finish_turn(&mut self) {
        let now = self.now;
        self.shard.push_parcels(|| now);
        self.shard.take_effects(&mut self.effects);
    }

    /// Returns what the client has received since the last call.
    fn heard(&mut self, id: ConnectionId) -> String {
        let mut bytes = Vec::new();
        while !self.shard.must_defer_send(id)
            && let Some(batch) = self.shard.take_batch(id)
        {
            bytes.extend(batch.slices(0).flatten());
            self.shard.batch_progressed(id, batch.len());
            self.shard.batch_finished(id, batch);
        }
        String::from_utf8(bytes).expect("text")
    }
}

const QUIET: &str = r#"{"verbose":false,"pedantic":false}"#;
