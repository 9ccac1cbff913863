//! What the console needs to find the cause of a trouble: the pending messages and the clients of a
//! consumer, and the messages of one subject. *Control path.*

use super::JetStreamAccount;
use crate::consumer::{Consumer, Moment, PendingMessage};
use crate::json::Time;
use crate::stream::Stream;
use serde::Serialize;
use std::collections::BTreeSet;
use trunkline_base::limits::SURVEYED_RECORDS;

/// Pending messages and inboxes that are listed for one consumer.
const LISTED_MAX: usize = 50;
/// A longer inbox is left out, because the list travels in a URL.
const INBOX_BYTES_MAX: usize = 256;

/// The work of a consumer that is under way.
#[derive(Clone, Debug, Default, Serialize)]
pub struct InFlight {
    /// The first ones in stream order.
    pub messages: Vec<PendingMessage>,
    /// The reply subjects of the first waiting pulls, or the subject of a push consumer.
    pub inboxes: BTreeSet<String>,
}

/// The messages that a stream has of one subject.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct StoredSubject {
    pub messages: u64,
    pub last_seq: u64,
    pub oldest: Time,
    pub newest: Time,
    /// Otherwise the stream is not loaded, and these are the figures of all its subjects.
    pub is_exact: bool,
}

impl JetStreamAccount {
    /// `None` unless the consumer runs here.
    pub fn in_flight(&self, stream: &str, consumer: &str, time: Moment) -> Option<InFlight> {
        let consumer = self.open_stream_named(stream)?.consumers().get(consumer)?;
        let mut inboxes = BTreeSet::new();
        visit_inboxes(consumer, |inbox| {
            if inboxes.len() < LISTED_MAX && inbox.len() <= INBOX_BYTES_MAX {
                inboxes.insert(String::from_utf8_lossy(inbox).into_owned());
            }
        });
        let messages = consumer.pending_messages(time.now).take(LISTED_MAX);
        Some(InFlight {
            messages: messages.collect(),
            inboxes,
        })
    }

    /// Gives `visit` each subject on which a client waits for the messages of a consumer.
    pub fn visit_inboxes(&self, stream: &str, consumer: &str, visit: impl FnMut(&[u8])) {
        let stream = self.open_stream_named(stream);
        if let Some(consumer) = stream.and_then(|stream| stream.consumers().get(consumer)) {
            visit_inboxes(consumer, visit);
        }
    }

    /// The names of the consumers of a stream that run here, after the one called `after`. Fewer
    /// than `SURVEYED_RECORDS` are the last ones.
    pub fn running_consumers<'a>(&'a self, stream: &str, after: &'a str) -> Vec<&'a str> {
        let stream = self.open_stream_named(stream).into_iter();
        let names = stream.flat_map(|stream| stream.consumers().names_after(after));
        names.take(SURVEYED_RECORDS).collect()
    }

    /// `None` if the stream is not here, or has no message of this subject.
    pub fn stored_subject(&self, stream: &str, subject: &str) -> Option<StoredSubject> {
        let slot = &self.host.streams[self.host.streams.key_named(stream)?];
        let Some(open) = slot.as_open() else {
            let state = slot.unloaded()?.state();
            return (state.messages > 0).then_some(StoredSubject {
                messages: state.messages,
                last_seq: state.last_seq,
                oldest: state.first_time,
                newest: state.last_time,
                is_exact: slot.config()?.subjects == [subject],
            });
        };
        let log = open.stream.log();
        let (_, state) = log.subject(subject.as_bytes())?;
        Some(StoredSubject {
            messages: state.count,
            last_seq: state.last,
            oldest: Time::since_epoch(log.rough_time_from(state.earliest())?),
            newest: Time::since_epoch(log.rough_time_from(state.last)?),
            is_exact: true,
        })
    }

    fn open_stream_named(&self, name: &str) -> Option<&Stream> {
        let streams = &self.host.streams;
        Some(&streams[streams.key_named(name)?].as_open()?.stream)
    }
}

fn visit_inboxes(consumer: &Consumer, mut visit: impl FnMut(&[u8])) {
    if consumer.config().is_push() {
        visit(consumer.config().deliver_subject.as_bytes())
    } else {
        consumer.visit_pulls(visit)
    }
}
