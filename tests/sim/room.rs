//! Shards that run only when told to.

use super::clock::read_clock;
use super::geography;
use super::settings::{plain_settings, settings_of};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::histogram::Histogram;
use trunkline::base::ids::{ClientNumber, ConnectionId};
use trunkline::base::secrets::Secrets;
use trunkline::lanes;
use trunkline::session::settings::Settings;
use trunkline::shard::Shard;
use trunkline::shard::stats::{StatsPage, StatsQuery};

pub(crate) struct Room {
    pub(crate) shards: Vec<Shard>,
    joined: u64,
    pub(crate) now: MonoTime,
}

impl Room {
    pub(crate) fn new(count: u8) -> Room {
        Room::of(count, &plain_settings())
    }

    /// Shards with the accounts of the simulator.
    pub(crate) fn with_accounts(count: u8) -> Room {
        Room::of(count, &settings_of(&geography::options()))
    }

    pub(crate) fn of(count: u8, settings: &Settings) -> Room {
        let ends = lanes::build(count, 8).into_iter();
        let shard = |lanes| Shard::new(settings.clone(), lanes, Secrets::from_seed(1));
        Room {
            shards: ends.map(shard).collect(),
            joined: 0,
            now: MonoTime::ZERO,
        }
    }

    /// A client that has sent `CONNECT`.
    pub(crate) fn join(&mut self, shard: usize, echo: bool) -> ConnectionId {
        self.join_as(shard, "", echo)
    }

    pub(crate) fn join_as(&mut self, shard: usize, credentials: &str, echo: bool) -> ConnectionId {
        self.joined += 1;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let id = self.shards[shard].connect(ClientNumber(self.joined), address);
        let json = format!("CONNECT {{{credentials}\"verbose\":false,\"echo\":{echo}}}\r\n");
        self.say(shard, id, &json);
        id
    }

    /// What a client was sent since the last call.
    pub(crate) fn heard(&mut self, shard: usize, id: ConnectionId) -> String {
        let shard = &mut self.shards[shard];
        let mut text = String::new();
        while let Some(batch) = shard.take_batch(id) {
            let bytes: Vec<u8> = batch.slices(0).flatten().copied().collect();
            text += &String::from_utf8_lossy(&bytes);
            shard.batch_progressed(id, bytes.len());
            shard.batch_finished(id, batch);
        }
        text
    }

    pub(crate) fn say(&mut self, shard: usize, id: ConnectionId, words: &str) {
        self.shards[shard].receive(id, words.as_bytes());
        self.push(shard);
    }

    pub(crate) fn push(&mut self, shard: usize) {
        let now = &mut self.now;
        self.shards[shard].push_parcels(|| read_clock(now));
    }

    pub(crate) fn drain(&mut self, shard: usize) {
        let now = &mut self.now;
        self.shards[shard].drain_lanes(|| read_clock(now));
        self.push(shard);
    }

    /// What sessions without a socket have to do.
    pub(crate) fn work(&mut self, shard: usize) {
        self.shards[shard].run_timers();
        self.shards[shard].run_jobs();
        self.push(shard);
    }

    pub(crate) fn drain_all(&mut self) {
        for shard in 0..self.shards.len() {
            self.drain(shard);
        }
    }

    pub(crate) fn at(&mut self, shard: usize, micros: u64) {
        self.now = MonoTime::ZERO.after(Duration::from_micros(micros));
        self.shards[shard].set_now(self.now);
    }

    /// How long the parcels were on the lanes that a shard has taken in.
    pub(crate) fn lane_times(&self, shard: usize) -> Histogram {
        match self.shards[shard].query_stats(&StatsQuery::Counts) {
            StatsPage::Counts(counts) => counts.lane_times,
            other => panic!("no counts: {other:?}"),
        }
    }

    pub(crate) fn delivered(&self, shard: usize) -> u64 {
        self.shards[shard].snapshot().routed.delivered.messages
    }
}
