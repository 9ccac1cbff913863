//! The pin of consumers that serve one client at a time. The first client that is served gets it
//! and names it in its further requests. Without such a request the pin goes to another client
//! after a while. *Off the hot path.*

use super::Moment;
use super::config::ConsumerConfig;
use crate::advisory::Event;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::keyed::Keyed;
use trunkline_base::secrets::Secrets;

#[derive(Debug)]
pub(super) struct Pins {
    group: Box<str>,
    timeout: Duration,
    current: Option<Pin>,
    /// How many pins there were.
    given: u64,
    hasher: Keyed,
}

#[derive(Debug)]
struct Pin {
    id: Arc<str>,
    /// Nanoseconds since the epoch.
    since: u64,
    ends: Now,
}

impl Pins {
    pub(super) fn new(config: &ConsumerConfig) -> Pins {
        // nats-server uses the first group only.
        let group = config.priority_groups.first();
        Pins {
            group: group.map_or("", String::as_str).into(),
            timeout: config.priority_timeout.duration(),
            current: None,
            given: 0,
            hasher: Keyed::default(),
        }
    }

    /// Takes the group and the timeout of a new configuration. The client keeps its pin.
    pub(super) fn update(&mut self, config: &ConsumerConfig, now: Now) {
        let Pins { group, timeout, .. } = Pins::new(config);
        if let Some(pin) = self.current.as_mut().filter(|_| timeout != self.timeout) {
            pin.ends = now.after(timeout);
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

    /// When the present client got the pin, in nanoseconds since the epoch.
    pub(super) fn since(&self) -> Option<u64> {
        self.current.as_ref().map(|pin| pin.since)
    }

    /// When the pin ends, unless its client asks again.
    pub(super) fn ends_at(&self) -> Now {
        self.current.as_ref().map_or(Now::NEVER, |pin| pin.ends)
    }

    /// Gives a pin to a new client.
    pub(super) fn give(&mut self, time: Moment) -> Event {
        self.given += 1;
        let seed = self.hasher.hash_one((time.wall, self.given));
        let id: Arc<str> = Secrets::from_seed(seed).name().into();
        self.current = Some(Pin {
            id: Arc::clone(&id),
            since: time.wall,
            ends: time.now.after(self.timeout),
        });
        let group = self.group.to_string();
        Event::Pinned { group, pin: id }
    }

    /// A request names the pin `id`. Returns whether that is the present one.
    pub(super) fn renew(&mut self, id: &str, now: Now) -> bool {
        let ends = now.after(self.timeout);
        let current = self.current.as_mut().filter(|pin| *pin.id == *id);
        current.map(|pin| pin.ends = ends).is_some()
    }

    /// Takes the pin away.
    pub(super) fn take(&mut self, reason: &'static str) -> Option<Event> {
        self.current.take()?;
        let group = self.group.to_string();
        Some(Event::Unpinned { group, reason })
    }
}
