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
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Creates a probe subscription on each server, and returns once it has received a message from
/// every other server, or `stop` is set. With [`Target::pairs`], only the two ends of each pair
/// must reach each other. The subjects of these subscriptions begin with `probe_prefix`.
pub(crate) fn wait(
    target: &Target,
    probe_prefix: &str,
    timeout: Duration,
    stop: &AtomicBool,
) -> Result<(), LoadError> {
    if target.pairs.is_empty() {
        return wait_for_all(
            &target.servers().collect::<Vec<_>>(),
            probe_prefix,
            timeout,
            stop,
        );
    }
    let ends = |pair: &Pair| (pair.from.min(pair.to), pair.from.max(pair.to));
    let links: BTreeSet<_> = target.pairs.iter().map(ends).collect();
    for (first, second) in links.into_iter().filter(|(first, second)| first != second) {
        let servers = [target.server(first), target.server(second)];
        wait_for_all(
            &servers,
            &format!("{probe_prefix}.{first}-{second}"),
            timeout,
            stop,
        )?;
    }
    Ok(())
}

/// Publishes probes between every two of `servers` until all have arrived. A probe's payload is the
/// index of its sending server.
fn wait_for_all(
    servers: &[&Target],
    probe_prefix: &str,
    timeout: Duration,
    stop: &AtomicBool,
) -> Result<(), LoadError> {
    if servers.len() == 1 {
        return Ok(());
    }
    let subject = |server: usize| format!("{probe_prefix}.{server}");
    let open = |(index, server)| SingleClient::open(server, "marker", vec![subject(index)]);
    let clients = servers.iter().copied().enumerate().map(open);
    let mut clients = clients.collect::<Result<Vec<_>, _>>()?;
    let count = clients.len();
    let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
    let mut missing: BTreeSet<(usize, usize)> = pairs.filter(|(from, to)| from != to).collect();
    let timeout_message =
        "messages are not routed between all servers. Are they in the same cluster?";
    poll_until(timeout_message, timeout, stop, || {
        for &(from, to) in &missing {
            clients[from].publish(subject(to).as_bytes(), None, &from.to_le_bytes());
        }
        for (to, client) in clients.iter_mut().enumerate() {
            client.poll_messages(Duration::ZERO, &mut |message| {
                if let Ok(from) = message.payload.try_into() {
                    missing.remove(&(usize::from_le_bytes(from), to));
                }
            })?;
        }
        Ok(missing.is_empty())
    })
}

/// Polls `is_done` until it returns true, or `stop` is set. Fails with the message
/// `timeout_message` after `timeout`.
///
/// Each pause is 1 % of the elapsed time, so a short wait is measured precisely, and a long one
/// costs the servers little.
pub(crate) fn poll_until(
    timeout_message: &'static str,
    timeout: Duration,
    stop: &AtomicBool,
    mut is_done: impl FnMut() -> Result<bool, LoadError>,
) -> Result<(), LoadError> {
    let start = Instant::now();
    while !stop.load(Relaxed) && !is_done()? {
        let elapsed = start.elapsed();
        if elapsed > timeout {
            return Err(LoadError::Timeout {
                what: timeout_message,
                waited_s: timeout.as_secs(),
            });
        }
        thread::sleep((elapsed / 100).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
    Ok(())
}

const POLL_INTERVAL_MIN: Duration = Duration::from_micros(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(5);
