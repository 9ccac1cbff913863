//! Which messages have ended on a replica that may not remove them. *Hot path* of direct gets at
//! followers.
//!
//! Only a leader removes messages. A replica that is cut off hides those whose time is over.

use crate::stream::Role;
use crate::stream::core::{Core, Limits};
use crate::stream::headers::{Name, PublishHeaders};
use crate::stream::timers::Lifetime;
use std::fmt::Debug;
use trunkline_log::Stored;

/// The rules of `retention`, for one message at a time.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::stream) struct Expiry {
    /// These two are in nanoseconds.
    now: u64,
    age_max: Option<u64>,
    has_lifetimes: bool,
}

impl Expiry {
    /// It hides nothing of a leader.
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
