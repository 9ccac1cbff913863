//! The fast path for the most common direct get: a request for a subject's last message, where that
//! subject is appended to the API subject. This is how clients read a key from a bucket. *Hot
//! path.*
//!
//! Such a get is *plain*. It needs neither a parsed request nor a filter, and only becomes a queued
//! job if it must wait.
//!
//! Gain: without this, `kv-get --window 64` uses 2.5 times the CPU time.
//!
//! Invariant: clients cannot distinguish a batch from the same gets going through
//! [`Stream::handle_request`] one by one.

use super::jobs::Job;
use super::readers::{DirectGet, Reader};
use super::request::TOO_MANY_REQUESTS;
use super::{MessageBatch, Publication, SliceStatus, Stream};
use crate::api::requires_higher_level;
use crate::consumer::Moment;
use trunkline_log::Messages;

/// A waiting direct get is charged this multiple of its size, because it causes a read.
pub(crate) const GET_WEIGHT: u64 = 128;
/// The approximate size of a direct get.
const GET_BYTES: u64 = 64;

impl Stream {
    /// Serves `first` and the plain gets that follow it, until the slice (the work budget of this
    /// call) ends. Returns how many it took from `rest`, or `None` if it did not even take `first`.
    #[inline]
    pub fn handle_get_batch<'m>(
        &mut self,
        first: &Publication<'m>,
        rest: &mut impl MessageBatch<'m>,
        time: Moment,
    ) -> Option<usize> {
        if !self.core.config.allow_direct || self.core.is_restoring || self.core.is_filling {
            return None;
        }
        let prefix = self.key_prefix(first.subject.as_bytes())?;
        let mut key = plain_get_key(first, prefix)?;
        let mut reply = first.reply;

        self.core.time = time;
        let slice_end = self.core.log.slice_end();
        let mut extra_count = 0;
        loop {
            if extra_count % Messages::PREFETCH_GROUP == 0 {
                let upcoming = rest
                    .peek_ahead()
                    .map_while(|get| plain_get_key(&get, prefix));
                let keys = std::iter::once(key).chain(upcoming);
                self.core.log.prefetch_last_messages(keys);
            }

            self.get_last(key, reply);
            if self.core.log.meter.has_reached(slice_end) {
                return Some(extra_count);
            }

            let Some(next) = rest.next() else {
                return Some(extra_count);
            };
            let Some(next_key) = plain_get_key(&next, prefix) else {
                rest.put_back();
                return Some(extra_count);
            };
            key = next_key;
            reply = next.reply;
            extra_count += 1;
        }
    }

    /// Whether a get may have left work for [`Stream::run`], or a queued response.
    #[inline]
    pub fn has_open_requests(&self) -> bool {
        self.jobs.len() > 0 || self.core.replies.bytes() > 0
    }

    /// Estimates the bytes that must be read for the waiting requests. Clients that send a burst of
    /// gets are paused based on this estimate, long before their gets would be rejected. Publishers
    /// are paused for queued writes in the same way.
    #[inline]
    pub fn queued_read_bytes(&self) -> u64 {
        weighted_get_bytes(self.jobs.len())
    }

    /// Returns the part of a direct get's subject that precedes the key.
    #[inline]
    fn key_prefix<'m>(&self, subject: &'m [u8]) -> Option<&'m [u8]> {
        const API_PREFIX: &[u8] = b"API.DIRECT.GET.";
        let rest = subject.strip_prefix(b"$JS.")?;
        let after_api = rest.strip_prefix(API_PREFIX).or_else(|| {
            let rest = rest.strip_prefix(self.core.server.domain.as_bytes())?;
            rest.strip_prefix(b".")?.strip_prefix(API_PREFIX)
        })?;
        let rest = after_api.strip_prefix(self.core.config.name.as_bytes())?;
        let key = rest.strip_prefix(b".")?;
        Some(&subject[..subject.len() - key.len()])
    }

    fn get_last(&mut self, key: &[u8], reply: &[u8]) {
        if self.core.is_too_busy_for(self.jobs.len(), reply.len()) {
            return self
                .core
                .respond_informational(reply, TOO_MANY_REQUESTS, b"");
        }

        if Reader::new(&mut self.core).send_last(reply, key) != SliceStatus::Idle {
            let job = Job::DirectGet(Box::new(DirectGet::last_for_subject(reply, key)));
            self.queue_job(job);
        }
    }
}

/// Returns the bytes that `count` waiting gets are charged for backpressure.
#[inline]
pub(crate) fn weighted_get_bytes(count: usize) -> u64 {
    const UNCHARGED_REQUESTS: usize = 512;
    count.saturating_sub(UNCHARGED_REQUESTS) as u64 * GET_BYTES * GET_WEIGHT
}

/// Returns the subject that a direct get requests, if the get is plain.
#[inline]
fn plain_get_key<'m>(get: &Publication<'m>, prefix: &[u8]) -> Option<&'m [u8]> {
    let key = get.subject.as_bytes().strip_prefix(prefix)?;
    let is_literal_ascii = |byte: &u8| byte.is_ascii() & (*byte != b'*') & (*byte != b'>');
    let is_plain = get.payload.is_empty()
        && !get.reply.is_empty()
        && key.iter().all(is_literal_ascii)
        && (get.headers.is_empty() || !requires_higher_level(get.headers));
    is_plain.then_some(key)
}
