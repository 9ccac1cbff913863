//! The two settings that make a message depend on its predecessor on the same subject:
//! `trunkline.renew_ttl` and `trunkline.keep_last`. *Hot path* of streams that use them.

use super::Intake;
use super::markers::is_marker;
use crate::stream::Publication;
use crate::stream::headers::{HeaderName, PublishHeaders};
use crate::stream::scan::NeedsRead;
use trunkline_log::{Lookup, Sequence};
use trunkline_protocols::protocol::headers;

impl Intake<'_> {
    /// Returns the message's headers with its predecessor's TTL added, if it has no TTL of its own.
    #[inline(never)]
    pub(super) fn with_renewed_ttl(
        &mut self,
        message: &Publication<'_>,
    ) -> Result<Option<Vec<u8>>, NeedsRead> {
        // Delete markers and key-value deletes neither inherit nor pass on a TTL.
        let is_value = |block: &[u8]| !is_marker(block) && !headers::has(block, "KV-Operation");
        let Some(last) = self.last_sequence_of(message.subject.as_bytes()) else {
            return Ok(None);
        };
        let lifetimes = &self.core.timers.lifetimes;
        let has_ttl_timer = lifetimes.between(last, last).next().is_some();
        if !has_ttl_timer
            || !is_value(message.headers)
            || PublishHeaders::parse(message.headers).has(HeaderName::Ttl)
        {
            return Ok(None);
        }

        match self.core.log.get(last) {
            Lookup::Reading => Err(NeedsRead),
            Lookup::Ready(stored) if is_value(stored.headers()) => {
                let ttl = PublishHeaders::parse(stored.headers()).get(HeaderName::Ttl);
                Ok(ttl.map(|ttl| headers::with(message.headers, "Nats-TTL", ttl)))
            }
            _ => Ok(None),
        }
    }

    /// Expires a subject's last message if it is older than `max_age` and was only kept by
    /// `keep_last`. Called when the subject is about to get a new message.
    #[inline(never)]
    pub(super) fn expire_spared(&mut self, subject: &[u8]) {
        if let Some(last) = self.last_sequence_of(subject)
            && last < self.core.spared_before
            && !self.core.timers.lifetimes.never_expires(last)
        {
            let lifetimes = &mut self.core.timers.lifetimes;
            lifetimes.set_expiry(last, self.core.time.wall);
        }
    }

    fn last_sequence_of(&self, subject: &[u8]) -> Option<Sequence> {
        let (_, state) = self.core.log.subject(subject)?;
        Some(state.last)
    }
}
