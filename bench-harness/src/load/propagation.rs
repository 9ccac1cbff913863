//! Waits for subscriptions to propagate between the servers of a cluster.
//!
//! A PONG only shows that the client's own server has a subscription. But a server announces its
//! subscriptions in order, so once a second server delivers to a new subscription, that server has
//! also learned the older ones.

use super::{LoadError, Pair, SingleClient, Target};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

/// Propagation timeout. Long enough for millions of subscriptions on a busy machine.
pub(crate) const WITHIN: Duration = Duration::from_secs(120);

/// Creates a probe subscription on each server, and returns once it has received a message from
/// every other server, or `stop` is set. With [`Target::pairs`], only the two ends of each pair
/// must reach each other. The subjects of these subscriptions begin with `probe_prefix`.
pub(crate) fn wait(
    target: &Target,
    marker: &str,
    within: Duration,
    stop: &AtomicBool,
) -> Result<(), LoadError> {
    if target.pairs.is_empty() {
        return wait_for_all(&target.servers().collect::<Vec<_>>(), marker, within, stop);
    }
    let ends = |pair: &Pair| (pair.from.min(pair.to), pair.from.max(pair.to));
    let links: BTreeSet<_> = target.pairs.iter().map(ends).collect();
    for (one, other) in links.into_iter().filter(|(one, other)| one != other) {
        let servers = [target.server(one), target.server(other)];
        wait_for_all(&servers, &format!("{marker}.{one}-{other}"), within, stop)?;
    }
    Ok(())
}

/// Publishes probes between every two of `servers` until all have arrived. A probe's payload is the
/// index of its sending server.
fn wait_for_all(
    servers: &[&Target],
    marker: &str,
    within: Duration,
    stop: &AtomicBool,
) -> Result<(), LoadError> {
    if servers.len() == 1 {
        return Ok(());
    }
    let subject = |server: usize| format!("{marker}.{server}");
    let open = |(index, server)| SingleClient::open(server, "marker", vec![subject(index)]);
    let clients = servers.iter().copied().enumerate().map(open);
    let mut clients = clients.collect::<Result<Vec<_>, _>>()?;
    let count = clients.len();
    let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
    let mut missing: BTreeSet<(usize, usize)> = pairs.filter(|(from, to)| from != to).collect();
    let overdue = "messages are not routed between all servers. Are they in the same cluster?";
    repeat(overdue, within, stop, || {
        for &(from, to) in &missing {
            clients[from].publish(subject(to).as_bytes(), None, &from.to_le_bytes());
        }
        for (to, client) in clients.iter_mut().enumerate() {
            client.turn(Duration::ZERO, &mut |message| {
                if let Ok(from) = message.payload.try_into() {
                    missing.remove(&(usize::from_le_bytes(from), to));
                }
            })?;
        }
        Ok(missing.is_empty())
    })
}

/// Polls `is_reached` until it returns true, or `stop` is set. Fails with the message `overdue`
/// after `within`.
///
/// Each pause is 1 % of the elapsed time, so a short wait is measured precisely, and a long one
/// costs the servers little.
pub(crate) fn repeat(
    overdue: &'static str,
    within: Duration,
    stop: &AtomicBool,
    mut is_reached: impl FnMut() -> Result<bool, LoadError>,
) -> Result<(), LoadError> {
    let begun = Instant::now();
    while !stop.load(Relaxed) && !is_reached()? {
        let waited = begun.elapsed();
        if waited > within {
            return Err(LoadError::Overdue {
                what: overdue,
                waited_s: within.as_secs(),
            });
        }
        thread::sleep((waited / 100).clamp(PAUSE_MIN, PAUSE_MAX));
    }
    Ok(())
}

const PAUSE_MIN: Duration = Duration::from_micros(50);
const PAUSE_MAX: Duration = Duration::from_millis(5);
