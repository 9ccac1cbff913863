//! Fills streams before a load reads them.

use super::IN_FLIGHT_BYTES_MAX;
use super::api::Api;
use super::pub_ack::PubAck;
use crate::load::LoadError;
use crate::load::envelope::Envelopes;
use crate::load::subject_digest::{SubjectDigest, SubjectHash};
use crate::scenario::Scenario;
use crate::scenario::size::SizeGenerator;
use crate::scenario::subjects::{SubjectNames, classes};
use crate::stamp::Stamp;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Stores `count` messages, cycling through the subjects. The stamp in each payload has the
/// publisher id `scenario.publishers`, which no real publisher uses. Returns the digest of each
/// class (a group of subjects whose messages are numbered consecutively).
pub(super) fn fill(
    api: &mut Api,
    scenario: &Scenario,
    names: &SubjectNames,
    count: u64,
    stop: &AtomicBool,
) -> Result<Vec<SubjectDigest>, LoadError> {
    let mut digests = vec![SubjectDigest::default(); classes(scenario) as usize];
    let mut envelopes = Envelopes::new(scenario, names);
    let mut sizes = SizeGenerator::new(&scenario.size, 0);
    let mut payload = vec![b'x'; scenario.size.max_bytes() as usize];
    let window = (IN_FLIGHT_BYTES_MAX / payload.len().max(1) as u64).clamp(1, WINDOW);
    let inbox = api.next_inbox();
    let mut sent = 0;
    let mut acked = 0;
    let mut rejection = None;
    let mut last_progress = Instant::now();
    let mut subject = Vec::new();
    while acked < count && !stop.load(Relaxed) {
        let end = count.min(acked + window).min(sent + MAX_BURST);
        while sent < end {
            let subject_index =
                u32::try_from(sent % u64::from(scenario.subjects.count)).unwrap_or(0);
            subject.clear();
            names.write_stored(subject_index, &mut subject);
            let class = names.class_of(subject_index);
            let digest = &mut digests[class as usize];
            let payload = &mut payload[..sizes.next_length() as usize];
            let stamp = Stamp {
                publisher: u16::try_from(scenario.publishers).unwrap_or(u16::MAX),
                #[expect(clippy::cast_possible_truncation, reason = "the sequence wraps")]
                sequence: digest.messages as u32,
                intended_ns: 0,
                written_ns: 0,
            };
            if payload.len() >= crate::stamp::LENGTH {
                stamp.write(payload);
            }
            let header = envelopes.as_mut().map(|envelopes| {
                envelopes
                    .generate(stamp.publisher, class, stamp.sequence)
                    .header
            });
            match header.unwrap_or_default() {
                [] => api.publish(&subject, &inbox, payload),
                header => api.publish_with_header(&subject, &inbox, header, payload),
            }
            digest.record(SubjectHash::of(&subject), stamp.publisher, stamp.sequence);
            sent += 1;
        }
        let acked_before = acked;
        api.poll(&mut |message| {
            acked += 1;
            if let PubAck::Rejected(reason) = PubAck::parse(message.payload) {
                rejection = Some(reason);
            }
        })?;
        if acked > acked_before {
            last_progress = Instant::now();
        }
        if last_progress.elapsed() > ACK_TIMEOUT {
            rejection = Some(format!("it acknowledged only {acked} of {sent}"));
        }
        if let Some(rejection) = rejection {
            return Err(api.request_error("to store messages before the run", &rejection));
        }
    }
    Ok(digests)
}

/// Maximum number of unacknowledged messages.
const WINDOW: u64 = 8192;
/// Maximum number of messages sent between two reads.
const MAX_BURST: u64 = 512;
const ACK_TIMEOUT: Duration = Duration::from_secs(10);
