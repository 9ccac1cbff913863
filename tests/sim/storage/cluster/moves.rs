//! Streams and routes move between the shards of their servers at any moment, in the storm and in
//! the calm.

use crate::chance::{chance, pick};
use crate::storage::server::Server;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::ShardId;
use trunkline::base::rng::Rng;

/// It has random numbers of its own.
#[derive(Debug)]
pub(super) struct Moves {
    rng: Rng,
    /// The chance, in percent, that a step of a server with work begins moves.
    rate: u32,
    /// For the moves of routes, in a third of the runs.
    of_routes: Option<Rng>,
}

impl Moves {
    pub(super) fn new(seed: u64) -> Moves {
        let mut rng = Rng::from_seed(seed);
        let rate = *pick(&mut rng, &[0, 1, 1, 5]);
        let mut of_routes = Rng::from_seed(!seed);
        Moves {
            rng,
            rate,
            of_routes: (of_routes.below(3) == 0).then_some(of_routes),
        }
    }

    /// Now and then a shard gives its active streams to other shards, or a route.
    pub(super) fn step(&mut self, server: &mut Server, now: MonoTime) {
        let count = u32::try_from(server.host.shards.len()).expect("few");
        if let Some(rng) = &mut self.of_routes
            && server.paused_until <= now
            && rng.below(300) == 0
        {
            server.host.perhaps_move_link(rng);
        }
        let rng = &mut self.rng;
        if count > 1 && server.paused_until <= now && chance(rng, self.rate) {
            let shard = &mut server.host.shards[rng.below(count) as usize];
            for (stream, _) in shard.take_stream_work() {
                let to = u8::try_from(rng.below(count)).expect("few");
                shard.move_stream(stream, ShardId(to));
            }
        }
    }
}
