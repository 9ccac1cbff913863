//! Detects expired messages on a replica that is not allowed to remove them. *Hot path* of direct
//! gets on followers.
//!
//! Only a leader removes messages, so a partitioned replica hides the expired ones instead.

use crate::stream::Role;
use crate::stream::core::{Core, Limits};
use crate::stream::headers::{HeaderName, PublishHeaders};
use crate::stream::timers::Lifetime;
use std::fmt::Debug;
use trunkline_log::Stored;

/// Applies the age and TTL rules of the module `retention` to individual messages.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::stream) struct Expiry {
    /// `now` and `max_age` are in nanoseconds.
    now: u64,
    max_age: Option<u64>,
    allows_msg_ttl: bool,
}

impl Expiry {
    /// Returns the stream's current rules. On a leader, they treat no message as expired.
    #[inline]
    pub(in crate::stream) fn for_stream(core: &Core) -> Expiry {
        if core.role == Role::Leading {
            return Expiry::default();
        }

        let max_age = Limits::new(&core.config, &core.damage).max_age();
        Expiry {
            now: core.time.wall,
            max_age: if core.keeps_last { None } else { max_age },
            allows_msg_ttl: core.config.allow_msg_ttl,
        }
    }

    #[inline]
    pub(in crate::stream) fn is_expired(self, stored: &Stored<'_>) -> bool {
        let age = self.now.saturating_sub(stored.time);
        let mut lifetime = None;
        if self.allows_msg_ttl {
            let headers = PublishHeaders::parse(stored.headers());
            lifetime = headers.get(HeaderName::Ttl).and_then(Lifetime::parse);
        }

        match lifetime {
            Some(Lifetime::Never) => false,
            Some(Lifetime::Seconds(seconds)) if age / 1_000_000_000 >= seconds => true,
            _ => self.max_age.is_some_and(|max| age >= max),
        }
    }
}
