//! Rate limits, which determine when a client may publish its next message. *Hot path* for
//! rate-limited clients.
//!
//! Each limit is a bucket that all shards share. The bucket stores the time at which all messages
//! so far will have been paid for (GCRA). A message is charged before it is published, and waits if
//! that time is too far in the future. The connections of one user or account therefore take turns.
//!
//! Invariant: a message is charged once, however often it is retried.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::flow::{Rate, RateLimits};

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// The burst size, as a duration: an idle client may publish this much time's worth of messages at
/// once.
const BURST_NANOS: u64 = NANOS_PER_SECOND;

/// The server's rate limits, and how often they have delayed clients.
#[derive(Debug, Default)]
pub struct Limiters {
    /// The per-connection limit. All connections count their waits here, but each has its own
    /// buckets.
    connection: Option<Arc<Limiter>>,
    users: BTreeMap<String, Arc<Limiter>>,
    accounts: BTreeMap<String, Arc<Limiter>>,
}

/// One configured limit, with its buckets and the number of waits that it caused.
#[derive(Debug)]
pub struct Limiter {
    rate: Rate,
    buckets: Buckets,
    waits: AtomicU64,
}

/// The buckets for messages and for bytes.
#[derive(Debug, Default)]
struct Buckets {
    messages: AtomicU64,
    bytes: AtomicU64,
}

/// The limits of one client.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    connection: Option<Arc<Limiter>>,
    own_buckets: Buckets,
    shared: Vec<Arc<Limiter>>,
    /// Number of messages that were charged but not yet published, and when the last of them is
    /// due.
    charged_count: usize,
    due: MonoTime,
}

impl Limiters {
    pub(super) fn new(limits: &RateLimits) -> Limiters {
        let build_limiters = |rates: &BTreeMap<String, Rate>| {
            rates
                .iter()
                .map(|(name, rate)| (name.clone(), Limiter::new(*rate)))
                .collect()
        };
        Limiters {
            connection: limits.connection.map(Limiter::new),
            users: build_limiters(&limits.shared.users),
            accounts: build_limiters(&limits.shared.accounts),
        }
    }

    /// Iterates over all limits, each with its scope and the name of its user or account.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &str, &Limiter)> {
        let connection = self
            .connection
            .iter()
            .map(|limiter| ("connection", "", &**limiter));
        let users = self
            .users
            .iter()
            .map(|(name, limiter)| ("user", &**name, &**limiter));
        let accounts = self
            .accounts
            .iter()
            .map(|(name, limiter)| ("account", &**name, &**limiter));
        connection.chain(users).chain(accounts)
    }

    /// Builds a client's limits, reusing its previous state. `None` if it has no limits. The system
    /// account is only subject to limits that name it or its users.
    pub(super) fn build_throttle(
        &self,
        user: &str,
        account: &str,
        is_system: bool,
        previous: Option<Box<Throttle>>,
    ) -> Option<Box<Throttle>> {
        let connection = if is_system {
            None
        } else {
            self.connection.clone()
        };
        let limiters = [self.users.get(user), self.accounts.get(account)];
        let shared: Vec<_> = limiters.into_iter().flatten().cloned().collect();
        if connection.is_none() && shared.is_empty() {
            return None;
        }

        // Keep the previous state only where the rates are unchanged.
        let mut throttle = previous.unwrap_or_default();
        let rate = |limiter: &Arc<Limiter>| limiter.rate;
        if throttle.connection.as_ref().map(rate) != connection.as_ref().map(rate) {
            throttle.own_buckets = Buckets::default();
        }
        let old = throttle.connection.iter().chain(&throttle.shared);
        let new = connection.iter().chain(&shared);
        if !old.map(rate).eq(new.map(rate)) {
            // A raised limit takes effect immediately.
            throttle.charged_count = 0;
            throttle.due = MonoTime::ZERO;
        }

        throttle.connection = connection;
        throttle.shared = shared;
        Some(throttle)
    }
}

impl Limiter {
    fn new(rate: Rate) -> Arc<Limiter> {
        Arc::new(Limiter {
            rate,
            buckets: Buckets::default(),
            waits: AtomicU64::new(0),
        })
    }

    /// How often this limit has delayed a client.
    pub fn waits(&self) -> u64 {
        self.waits.load(Relaxed)
    }

    /// Charges a message to these buckets. Returns when it may be published.
    fn charge_message(&self, buckets: &Buckets, bytes: usize, now: MonoTime) -> MonoTime {
        let rate = self.rate;
        let message_due = (rate.messages).map(|rate| charge(&buckets.messages, 1, rate, now));
        let bytes_due = (rate.bytes).map(|rate| charge(&buckets.bytes, bytes as u64, rate, now));

        let due = message_due.max(bytes_due).unwrap_or(now);
        if due > now {
            self.waits.fetch_add(1, Relaxed);
        }
        due
    }
}

/// Charges `units` to a bucket that allows `rate` units per second. Returns when they may be used.
fn charge(bucket: &AtomicU64, units: u64, rate: NonZeroU64, now: MonoTime) -> MonoTime {
    let cost_nanos = units.saturating_mul(NANOS_PER_SECOND).div_ceil(rate.get());
    let previous = bucket.update(Relaxed, Relaxed, |paid_until| {
        paid_until.max(now.nanos()).saturating_add(cost_nanos)
    });

    // The message itself counts towards the burst, unless it exceeds the whole burst.
    let burst_left = BURST_NANOS.saturating_sub(cost_nanos);
    MonoTime::from_duration(Duration::from_nanos(previous.saturating_sub(burst_left)))
}

impl Throttle {
    /// Charges a message that is queued after `queued_before` unpublished ones.
    ///
    /// # Errors
    /// How long the message must wait.
    pub(super) fn admit(
        &mut self,
        queued_before: usize,
        bytes: usize,
        now: MonoTime,
    ) -> Result<(), Duration> {
        // Charge the message, unless an earlier attempt already did.
        if queued_before >= self.charged_count {
            let connection_due = self
                .connection
                .iter()
                .map(|limiter| limiter.charge_message(&self.own_buckets, bytes, now));
            let shared = self
                .shared
                .iter()
                .map(|limiter| limiter.charge_message(&limiter.buckets, bytes, now));
            self.due = connection_due.chain(shared).max().unwrap_or(now);
            self.charged_count += 1;
        }

        // Only the last charged message can still have to wait.
        if queued_before + 1 == self.charged_count && self.due > now {
            Err(self.due.since(now))
        } else {
            Ok(())
        }
    }

    pub(super) fn record_published(&mut self, messages: usize) {
        self.charged_count = self.charged_count.saturating_sub(messages);
    }

    /// Whether a message has been charged, and is waiting.
    pub(super) fn is_waiting(&self) -> bool {
        self.charged_count > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: Duration = Duration::from_secs(100);

    fn limiters(rate: Rate) -> Limiters {
        let mut limits = RateLimits::default();
        limits.shared.accounts.insert("A".to_owned(), rate);
        Limiters::new(&limits)
    }

    fn throttle(limiters: &Limiters) -> Box<Throttle> {
        limiters
            .build_throttle("bob", "A", false, None)
            .expect("A has a limit")
    }

    /// Publishes until a message must wait. Returns their number, and the wait.
    fn flood(throttle: &mut Throttle, bytes: usize, now: MonoTime) -> (usize, Duration) {
        (0..)
            .find_map(|count| match throttle.admit(0, bytes, now) {
                Ok(()) => {
                    throttle.record_published(1);
                    None
                }
                Err(wait) => Some((count, wait)),
            })
            .expect("the limit is reached")
    }

    #[test]
    fn a_burst_has_the_messages_of_a_second_and_connections_then_take_turns() {
        let limiters = limiters(Rate {
            messages: NonZeroU64::new(10),
            bytes: None,
        });
        let mut first = throttle(&limiters);
        let mut second = throttle(&limiters);
        let now = MonoTime::ZERO.after(LATER);
        let step = Duration::from_millis(100);
        assert_eq!(flood(&mut first, 1, now), (10, step));
        assert_eq!(flood(&mut first, 1, now), (0, step), "it has paid once");
        assert_eq!(flood(&mut second, 1, now), (0, step * 2));
        assert_eq!(flood(&mut first, 1, now.after(step)), (1, step * 2));
        assert_eq!(
            limiters
                .iter()
                .map(|(.., limiter)| limiter.waits())
                .sum::<u64>(),
            3
        );
        assert!(limiters.build_throttle("bob", "B", false, None).is_none());
    }

    #[test]
    fn a_message_above_the_bytes_of_a_second_passes_and_the_next_one_waits() {
        let limiters = limiters(Rate {
            messages: None,
            bytes: NonZeroU64::new(1000),
        });
        let outcome = flood(&mut throttle(&limiters), 5000, MonoTime::ZERO.after(LATER));
        assert_eq!(outcome, (1, Duration::from_secs(5)));
    }
}
