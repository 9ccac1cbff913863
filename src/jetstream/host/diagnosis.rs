//! Data that the console needs to diagnose an alert: a consumer's pending messages and clients, and
//! the messages of one subject. *Control path.*

use super::JetStreamAccount;
use crate::consumer::{Consumer, Moment, PendingMessage};
use crate::json::Time;
use crate::stream::Stream;
use serde::Serialize;
use std::collections::BTreeSet;
use trunkline_base::limits::MONITOR_RECORDS_PER_TURN;

/// Maximum number of pending messages, and of inboxes, listed for one consumer.
const MAX_LISTED: usize = 50;
/// Maximum length of a listed inbox. Longer ones are omitted, because the list is passed in a URL.
const INBOX_BYTES_MAX: usize = 256;

/// A consumer's work in flight.
#[derive(Clone, Debug, Default, Serialize)]
pub struct InFlight {
    /// The first pending messages, in stream order.
    pub messages: Vec<PendingMessage>,
    /// The reply subjects of the first waiting pull requests, or a push consumer's deliver subject.
    pub inboxes: BTreeSet<String>,
}

/// A summary of a stream's messages on one subject.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct StoredSubject {
    pub messages: u64,
    pub last_seq: u64,
    pub oldest: Time,
    pub newest: Time,
    /// If `false`, the stream is not loaded, and the numbers cover all of its subjects.
    pub is_exact: bool,
}

impl JetStreamAccount {
    /// Returns the consumer's work in flight, or `None` unless the consumer runs here.
    pub fn in_flight(&self, stream: &str, consumer: &str, time: Moment) -> Option<InFlight> {
        let consumer = self.find_open_stream(stream)?.consumers().get(consumer)?;
        let mut inboxes = BTreeSet::new();
        visit_inboxes(consumer, |inbox| {
            if inboxes.len() < MAX_LISTED && inbox.len() <= INBOX_BYTES_MAX {
                inboxes.insert(String::from_utf8_lossy(inbox).into_owned());
            }
        });

        let messages = consumer.pending_messages(time.now).take(MAX_LISTED);
        Some(InFlight {
            messages: messages.collect(),
            inboxes,
        })
    }

    /// Calls `visit` with each subject on which a client is waiting for the consumer's messages.
    pub fn visit_inboxes(&self, stream: &str, consumer: &str, visit: impl FnMut(&[u8])) {
        let stream = self.find_open_stream(stream);
        if let Some(consumer) = stream.and_then(|stream| stream.consumers().get(consumer)) {
            visit_inboxes(consumer, visit);
        }
    }

    /// One page of the names of a stream's local consumers, starting after `after`. A page with
    /// fewer than `MONITOR_RECORDS_PER_TURN` names is the last.
    pub fn running_consumers<'a>(&'a self, stream: &str, after: &'a str) -> Vec<&'a str> {
        let stream = self.find_open_stream(stream).into_iter();
        let names = stream.flat_map(|stream| stream.consumers().names_after(after));
        names.take(MONITOR_RECORDS_PER_TURN).collect()
    }

    /// Summarizes the stream's messages on `subject`. Returns `None` if the stream is not here, or
    /// has no message on this subject.
    pub fn stored_subject(&self, stream: &str, subject: &str) -> Option<StoredSubject> {
        let slot = &self.host.streams[self.host.streams.key_by_name(stream)?];
        let Some(open) = slot.as_open() else {
            let state = slot.unloaded()?.state();
            return (state.messages > 0).then_some(StoredSubject {
                messages: state.messages,
                last_seq: state.last_seq,
                oldest: state.first_time,
                newest: state.last_time,
                // The stream's totals are exact if this is its only subject.
                is_exact: slot.config()?.subjects == [subject],
            });
        };

        let log = open.stream.log();
        let (_, state) = log.subject(subject.as_bytes())?;
        Some(StoredSubject {
            messages: state.count,
            last_seq: state.last,
            oldest: Time::since_epoch(log.approx_time_from(state.first_lower_bound())?),
            newest: Time::since_epoch(log.approx_time_from(state.last)?),
            is_exact: true,
        })
    }

    fn find_open_stream(&self, name: &str) -> Option<&Stream> {
        let streams = &self.host.streams;
        Some(&streams[streams.key_by_name(name)?].as_open()?.stream)
    }
}

fn visit_inboxes(consumer: &Consumer, mut visit: impl FnMut(&[u8])) {
    if consumer.config().is_push() {
        visit(consumer.config().deliver_subject.as_bytes())
    } else {
        consumer.visit_pulls(visit)
    }
}
