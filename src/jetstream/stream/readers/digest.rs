//! Computes the digest of a range of messages, with which a live migration compares a copy to its
//! original.

use super::Reader;
use crate::api::{self, DigestRequest, DigestShown, FILL_RESPONSE_TYPE, MessageDigest, Server};
use crate::errors::{ApiError, STREAM_GENERAL};
use crate::stream::{Request, Rest};
use trunkline_base::budget::price;
use trunkline_log::Lookup;

/// A digest request in progress. `bytes` counts the message bytes digested so far.
#[derive(Debug)]
pub(in crate::stream) struct Digest {
    wanted: DigestRequest,
    shown: DigestShown,
    bytes: usize,
    pub(in crate::stream) to: Box<[u8]>,
}

/// Limits on the per-message digests, messages and bytes that one response covers, so that it
/// arrives quickly even from a slow disk.
const DETAILS_MAX: usize = 4096;
const MESSAGES_MAX: u64 = 1 << 18;
const BYTES_MAX: usize = 32 << 20;

impl Digest {
    pub(in crate::stream) fn new(
        request: &Request<'_>,
        server: &Server,
    ) -> Result<Digest, ApiError> {
        let wanted: DigestRequest = request.needed(server)?;
        Ok(Digest {
            wanted,
            shown: DigestShown {
                next: wanted.first,
                ..DigestShown::default()
            },
            bytes: 0,
            to: request.reply.into(),
        })
    }

    pub(in crate::stream) fn run(&mut self, stream: &mut Reader<'_>) -> Rest {
        let result = match self.read(stream) {
            Ok(Rest::Idle) => Ok(std::mem::take(&mut self.shown)),
            Ok(rest) => return rest,
            Err(error) => Err(error),
        };
        stream.answer(&self.to, b"", &api::answer(FILL_RESPONSE_TYPE, result));
        Rest::Idle
    }

    /// Digests messages until the response is full, the range ends, or the work budget runs out.
    fn read(&mut self, stream: &mut Reader<'_>) -> Result<Rest, ApiError> {
        let log = &mut *stream.log;
        let shown = &mut self.shown;
        let slice = log.slice();
        let last = self.wanted.last.min(log.state().last);
        while shown.details.len() < DETAILS_MAX
            && shown.messages < MESSAGES_MAX
            && self.bytes < BYTES_MAX
        {
            let next = (shown.next <= last).then(|| log.first_in(shown.next, last));
            let Some(sequence) = next.flatten() else {
                shown.next = self.wanted.last.saturating_add(1);
                break;
            };
            let damaged = || STREAM_GENERAL.with(format_args!("message {sequence} cannot be read"));
            if log.meter.has_reached(slice) {
                return Ok(Rest::More);
            } else if log.files().is_unreadable(sequence) {
                return Err(damaged());
            }
            let (digest, bytes) = match log.get(sequence) {
                Lookup::Ready(it) => {
                    let parts = [it.subject, it.headers(), it.payload()];
                    let bytes: usize = parts.iter().map(|it| it.len()).sum();
                    (MessageDigest::of(sequence, it.time, parts), bytes)
                }
                Lookup::Reading => return Ok(Rest::Reading),
                Lookup::Damaged | Lookup::Gone => return Err(damaged()),
            };
            log.meter.count(price::OPERATION + bytes / price::COPIED);
            shown.add(digest);
            shown.details.extend(self.wanted.details.then_some(digest));
            shown.next = sequence + 1;
            self.bytes += bytes;
        }
        Ok(Rest::Idle)
    }
}
