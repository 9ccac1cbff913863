//! Computes the digest of a range of messages, with which a live migration compares a copy to its
//! original.

use super::Reader;
use crate::api::{self, DigestRequest, DigestShown, FILL_RESPONSE_TYPE, MessageDigest, Server};
use crate::errors::{ApiError, STREAM_GENERAL};
use crate::stream::{Request, SliceStatus};
use trunkline_base::budget::cost;
use trunkline_log::Lookup;

/// A digest request in progress. `bytes` counts the message bytes digested so far.
#[derive(Debug)]
pub(in crate::stream) struct Digest {
    options: DigestRequest,
    response: DigestShown,
    bytes: usize,
    pub(in crate::stream) reply: Box<[u8]>,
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
        let options: DigestRequest = request.required_body(server)?;
        Ok(Digest {
            options,
            response: DigestShown {
                next: options.first,
                ..DigestShown::default()
            },
            bytes: 0,
            reply: request.reply.into(),
        })
    }

    pub(in crate::stream) fn run(&mut self, reader: &mut Reader<'_>) -> SliceStatus {
        let result = match self.read(reader) {
            Ok(SliceStatus::Idle) => Ok(std::mem::take(&mut self.response)),
            Ok(status) => return status,
            Err(error) => Err(error),
        };
        let payload = api::serialize_response(FILL_RESPONSE_TYPE, result);
        reader.respond(&self.reply, b"", &payload);
        SliceStatus::Idle
    }

    /// Digests messages until the response is full, the range ends, or the work budget runs out.
    fn read(&mut self, reader: &mut Reader<'_>) -> Result<SliceStatus, ApiError> {
        let log = &mut *reader.log;
        let response = &mut self.response;
        let slice_end = log.slice_end();
        let last = self.options.last.min(log.state().last);

        while response.details.len() < DETAILS_MAX
            && response.messages < MESSAGES_MAX
            && self.bytes < BYTES_MAX
        {
            let next = (response.next <= last).then(|| log.first_in(response.next, last));
            let Some(sequence) = next.flatten() else {
                response.next = self.options.last.saturating_add(1);
                break;
            };

            let unreadable_error =
                || STREAM_GENERAL.with(format_args!("message {sequence} cannot be read"));
            if log.meter.has_reached(slice_end) {
                return Ok(SliceStatus::More);
            }
            if log.files().is_unreadable(sequence) {
                return Err(unreadable_error());
            }
            let (digest, bytes) = match log.get(sequence) {
                Lookup::Ready(stored) => {
                    let parts = [stored.subject, stored.headers(), stored.payload()];
                    let bytes: usize = parts.iter().map(|part| part.len()).sum();
                    (MessageDigest::compute(sequence, stored.time, parts), bytes)
                }
                Lookup::Reading => return Ok(SliceStatus::Reading),
                Lookup::Damaged | Lookup::NotFound => return Err(unreadable_error()),
            };

            log.meter
                .count(cost::OPERATION + bytes / cost::COPIED_BYTES_PER_STEP);
            response.add(digest);
            if self.options.details {
                response.details.push(digest);
            }
            response.next = sequence + 1;
            self.bytes += bytes;
        }
        Ok(SliceStatus::Idle)
    }
}
