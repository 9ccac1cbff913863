//! Chooses the shard for a new connection, with `placement: pack`. *Once per connection, on shard
//! 0.*
//!
//! Thousands of clients can connect within one load measurement window. So the estimated work of
//! the logins assigned to a shard also counts as load.

use super::loads::load_from_busy_time;
use super::{FULL_LOAD, Loads, WINDOW};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;

/// The estimated work of a login, without and with a TLS handshake. If an estimate is too low, the
/// measured load soon makes up for it.
const LOGIN_COST: Duration = Duration::from_micros(50);
const TLS_LOGIN_COST: Duration = Duration::from_micros(500);
/// Caps the estimated backlog, which limits how long an overestimate matters after a connection
/// storm.
const MAX_BACKLOG: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct ConnectionPlacer {
    loads: Loads,
    /// For each shard, when it is expected to finish its assigned logins.
    done_at: Vec<MonoTime>,
}

impl ConnectionPlacer {
    pub(crate) fn new(loads: Loads) -> ConnectionPlacer {
        let done_at = vec![MonoTime::ZERO; loads.shards.read(MonoTime::ZERO).count()];
        ConnectionPlacer { loads, done_at }
    }

    /// Chooses the first shard that is not full, or else the least busy one.
    pub(crate) fn choose_shard(&mut self, has_tls: bool, now: MonoTime) -> ShardId {
        let now = self.loads.load_time(now);
        let backlog = |shard: ShardId| self.done_at[shard.index()].since(now);
        let measured = self.loads.shards.read(now);
        let loads = measured
            .map(|(shard, load)| (shard, load + load_from_busy_time(backlog(shard), WINDOW)));
        let with_capacity = loads.clone().find(|(_, load)| *load < FULL_LOAD);
        let chosen = with_capacity.or_else(|| loads.min_by_key(|(_, load)| *load));
        let (shard, _) = chosen.expect("a server has a shard");

        let backlog = backlog(shard) + if has_tls { TLS_LOGIN_COST } else { LOGIN_COST };
        self.done_at[shard.index()] = now.after(backlog);
        // Halve all backlogs, which keeps their proportions.
        if backlog > MAX_BACKLOG {
            for done_at in &mut self.done_at {
                *done_at = now.after(done_at.since(now) / 2);
            }
        }
        shard
    }
}

#[cfg(test)]
mod tests {
    use super::super::loads::LOAD_TTL;
    use super::*;

    /// The number of clients that each of eight shards gets when `clients` connect at this
    /// interval.
    fn counts(newcomers: &mut ConnectionPlacer, clients: u32, interval: Duration) -> [u32; 8] {
        let mut counts = [0; 8];
        for client in 0..clients {
            let now = MonoTime::ZERO.after(interval * client);
            counts[newcomers.choose_shard(true, now).index()] += 1;
        }
        counts
    }

    #[test]
    fn newcomers_go_to_the_first_shard_with_space() {
        let loads = Loads::new(3, 3);
        let now = MonoTime::ZERO.after(WINDOW);
        let place = |now| ConnectionPlacer::new(loads.clone()).choose_shard(false, now);
        assert_eq!(place(now), ShardId(0));
        loads.shards.write(ShardId(0), FULL_LOAD, now);
        assert_eq!(place(now), ShardId(1));
        loads.shards.write(ShardId(1), 900, now);
        loads.shards.write(ShardId(2), 800, now);
        assert_eq!(place(now), ShardId(0), "the least busy one");
        loads.shards.write(ShardId(0), 1000, now);
        assert_eq!(place(now.after(LOAD_TTL)), ShardId(0), "all sleep");
    }

    #[test]
    fn a_storm_of_handshakes_spreads_before_any_load_is_measured() {
        let mut newcomers = ConnectionPlacer::new(Loads::new(8, 8));
        assert_eq!(counts(&mut newcomers, 10_000, Duration::ZERO), [1250; 8]);
    }

    #[test]
    fn handshakes_that_one_shard_keeps_up_with_stay_there() {
        let mut newcomers = ConnectionPlacer::new(Loads::new(8, 8));
        assert_eq!(
            counts(&mut newcomers, 10_000, 2 * TLS_LOGIN_COST)[0],
            10_000
        );
    }

    #[test]
    fn a_long_storm_is_soon_forgotten() {
        let mut newcomers = ConnectionPlacer::new(Loads::new(8, 8));
        counts(&mut newcomers, 50_000, Duration::ZERO);
        let later = MonoTime::ZERO.after(MAX_BACKLOG);
        assert!(newcomers.done_at.iter().all(|done_at| *done_at <= later));
    }
}
