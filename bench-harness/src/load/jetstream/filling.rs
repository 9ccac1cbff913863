//! Fills streams before a load reads them.

use super::IN_FLIGHT_BYTES_MAX;
use super::answer::Answer;
use super::api::Api;
use crate::load::LoadError;
use crate::load::envelope::Envelopes;
use crate::scenario::Scenario;
use crate::scenario::size::Sizes;
use crate::scenario::subjects::{Names, classes};
use crate::stamp::Stamp;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Stores `count` messages, cycling through the subjects. The stamp in each payload has the
/// publisher id `scenario.publishers`, which no real publisher uses. Returns the number of messages
/// per class (a group of subjects whose messages are numbered consecutively).
pub(super) fn fill(
    api: &mut Api,
    scenario: &Scenario,
    names: &Names,
    count: u64,
    stop: &AtomicBool,
) -> Result<Vec<u64>, LoadError> {
    let mut of_class = vec![0; classes(scenario) as usize];
    let mut envelopes = Envelopes::new(scenario, names);
    let mut sizes = Sizes::new(&scenario.size, 0);
    let mut payload = vec![b'x'; scenario.size.greatest() as usize];
    let window = (IN_FLIGHT_BYTES_MAX / payload.len().max(1) as u64).clamp(1, WINDOW);
    let inbox = api.inbox();
    let mut sent = 0;
    let mut answered = 0;
    let mut refusal = None;
    let mut moved = Instant::now();
    let mut subject = Vec::new();
    while answered < count && !stop.load(Relaxed) {
        let end = count.min(answered + window).min(sent + AT_A_TIME);
        while sent < end {
            let number = u32::try_from(sent % u64::from(scenario.subjects.count)).unwrap_or(0);
            subject.clear();
            names.write_stored(number, &mut subject);
            let class = names.class_of(number);
            let stored = &mut of_class[class as usize];
            let payload = &mut payload[..sizes.next_length() as usize];
            let stamp = Stamp {
                publisher: u16::try_from(scenario.publishers).unwrap_or(u16::MAX),
                #[expect(clippy::cast_possible_truncation, reason = "the sequence wraps")]
                sequence: *stored as u32,
                intended_ns: 0,
                written_ns: 0,
            };
            if payload.len() >= crate::stamp::LENGTH {
                stamp.write(payload);
            }
            let header = envelopes
                .as_mut()
                .map(|envelopes| envelopes.of(stamp.publisher, class, stamp.sequence).header);
            match header.unwrap_or_default() {
                [] => api.publish(&subject, &inbox, payload),
                header => api.publish_with_header(&subject, &inbox, header, payload),
            }
            *stored += 1;
            sent += 1;
        }
        let before = answered;
        api.turn(&mut |message| {
            answered += 1;
            if let Answer::Refused(reason) = Answer::read(message.payload) {
                refusal = Some(reason);
            }
        })?;
        if answered > before {
            moved = Instant::now();
        }
        if moved.elapsed() > SILENCE_MAX {
            refusal = Some(format!("it acknowledged only {answered} of {sent}"));
        }
        if let Some(refusal) = refusal {
            return Err(api.refused("to store messages before the run", &refusal));
        }
    }
    Ok(of_class)
}

/// Maximum number of unacknowledged messages.
const WINDOW: u64 = 8192;
/// Maximum number of messages sent between two reads.
const AT_A_TIME: u64 = 512;
const SILENCE_MAX: Duration = Duration::from_secs(10);
