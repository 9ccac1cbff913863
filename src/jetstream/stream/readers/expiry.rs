//! Detects expired messages on a replica that is not allowed to remove them. *Hot path* of direct
//! gets on followers.
//!
//! Only a leader removes messages, so a partitioned replica hides the expired ones instead.

use crate::stream::Role;
use crate::stream::core::{Core, Limits};
use crate::stream::headers::{Name, PublishHeaders};
use crate::stream::timers::Lifetime;
use std::fmt::Debug;
use trunkline_log::Stored;

/// Applies the age and TTL rules of the module `retention` to individual messages.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::stream) struct Expiry {
    /// `now` and `max_age` are in nanoseconds.
    now: u64,
    age_max: Option<u64>,
    has_lifetimes: bool,
}

impl Expiry {
    /// Returns the stream's current rules. On a leader, they treat no message as expired.
    #[inline]
    pub(in crate::stream) fn of(stream: &Core) -> Expiry {
        match stream.role {
            Role::Leading => Expiry::default(),
            Role::Leaving | Role::Following => Expiry {
                now: stream.time.wall,
                age_max: Limits::of(&stream.config, &stream.damage)
                    .age()
                    .filter(|_| !stream.keeps_last),
                has_lifetimes: stream.config.allow_msg_ttl,
            },
        }
    }

    #[inline]
    pub(in crate::stream) fn hides(self, stored: &Stored<'_>) -> bool {
        let age = self.now.saturating_sub(stored.time);
        let headers = self
            .has_lifetimes
            .then(|| PublishHeaders::of(stored.headers()));
        let own = headers.and_then(|it| it.get(Name::Ttl).and_then(Lifetime::read));
        match own {
            Some(Lifetime::Never) => false,
            Some(Lifetime::Seconds(seconds)) if age / 1_000_000_000 >= seconds => true,
            _ => self.age_max.is_some_and(|max| age >= max),
        }
    }
}
