//! The pin of a consumer that serves one client at a time. *Off the hot path.*
//!
//! The first client to be served gets the pin, and includes the pin's ID in its later pull
//! requests. If no such request arrives within the timeout, the pin goes to another client.

use super::Moment;
use super::config::ConsumerConfig;
use crate::advisory::Event;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::secrets::Secrets;

#[derive(Debug)]
pub(super) struct Pins {
    group: Box<str>,
    timeout: Duration,
    current: Option<Pin>,
    /// The number of pins issued so far.
    issued_count: u64,
    hasher: KeyedHasher,
}

#[derive(Debug)]
struct Pin {
    id: Arc<str>,
    /// Nanoseconds since the epoch.
    pinned_at: u64,
    expires_at: MonoTime,
}

impl Pins {
    pub(super) fn new(config: &ConsumerConfig) -> Pins {
        // nats-server uses only the first priority group.
        let group = config.priority_groups.first();
        Pins {
            group: group.map_or("", String::as_str).into(),
            timeout: config.priority_timeout.duration(),
            current: None,
            issued_count: 0,
            hasher: KeyedHasher::default(),
        }
    }

    /// Applies the group and timeout of a new configuration. The pinned client keeps its pin.
    pub(super) fn update(&mut self, config: &ConsumerConfig, now: MonoTime) {
        let Pins { group, timeout, .. } = Pins::new(config);
        if timeout != self.timeout
            && let Some(pin) = &mut self.current
        {
            pin.expires_at = now.after(timeout);
        }
        self.group = group;
        self.timeout = timeout;
    }

    pub(super) fn is_set(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn id(&self) -> Option<Arc<str>> {
        self.current.as_ref().map(|pin| Arc::clone(&pin.id))
    }

    /// Returns when the current client was pinned, in nanoseconds since the epoch.
    pub(super) fn pinned_at(&self) -> Option<u64> {
        self.current.as_ref().map(|pin| pin.pinned_at)
    }

    /// Returns when the pin expires, unless its client pulls again.
    pub(super) fn expires_at(&self) -> MonoTime {
        self.current
            .as_ref()
            .map_or(MonoTime::NEVER, |pin| pin.expires_at)
    }

    /// Issues a pin to a new client.
    pub(super) fn issue(&mut self, time: Moment) -> Event {
        self.issued_count += 1;
        let seed = self.hasher.hash_one((time.wall, self.issued_count));
        let id: Arc<str> = Secrets::from_seed(seed).next_name().into();
        self.current = Some(Pin {
            id: Arc::clone(&id),
            pinned_at: time.wall,
            expires_at: time.now.after(self.timeout),
        });
        let group = self.group.to_string();
        Event::Pinned { group, pin: id }
    }

    /// Extends the pin if `id` is the current one, and returns whether it is.
    pub(super) fn renew(&mut self, id: &str, now: MonoTime) -> bool {
        let Some(pin) = self.current.as_mut().filter(|pin| *pin.id == *id) else {
            return false;
        };
        pin.expires_at = now.after(self.timeout);
        true
    }

    /// Revokes the pin, and returns the event that reports this. Returns `None` if no client is
    /// pinned.
    pub(super) fn revoke(&mut self, reason: &'static str) -> Option<Event> {
        self.current.take()?;
        let group = self.group.to_string();
        Some(Event::Unpinned { group, reason })
    }
}
