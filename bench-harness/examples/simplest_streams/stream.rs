//! A stream: the positions of its messages in the log, their deduplication ids and, for a key-value
//! bucket, each key's latest message.

use crate::log::{Log, Message};
use crate::{Map, Reply, put, put_number};
use jiff::Timestamp;
use jiff::fmt::temporal::DateTimePrinter;
use serde_json::Value;
use std::hash::BuildHasher;

/// Sentinel position of a removed message.
const REMOVED: usize = usize::MAX;
/// The load generator always sends `Nats-Msg-Id` as the first header.
const MSG_ID_PREFIX: &[u8] = b"NATS/1.0\r\nNats-Msg-Id: ";

pub(crate) struct Stream {
    pub(crate) name: String,
    /// The common prefix of the stream's subjects.
    pub(crate) subject_prefix: Vec<u8>,
    /// Index of the log: 0 for memory storage, 1 for file storage.
    pub(crate) log_index: usize,
    pub(crate) is_work_queue: bool,
    /// The position of each message, by its sequence minus one.
    positions: Vec<usize>,
    removed_count: usize,
    /// Only for a bucket: the sequence of each key's value.
    latest_seq_by_key: Option<Map<Box<[u8]>, usize>>,
    /// The sequence of each message with an id, by a hash of its headers.
    msg_ids: Map<u64, usize>,
    /// The prefix of a publish ack, up to the sequence.
    ack_prefix: Vec<u8>,
    /// Scratch buffer for the headers of a direct get response.
    header: Vec<u8>,
}

impl Stream {
    pub(crate) fn new(name: &str, config: &Value) -> Stream {
        let pattern = config["subjects"][0].as_str().unwrap_or(name);
        Stream {
            name: name.to_owned(),
            subject_prefix: pattern.trim_end_matches(['*', '>']).into(),
            log_index: usize::from(config["storage"] != "memory"),
            is_work_queue: config["retention"] == "workqueue",
            positions: Vec::new(),
            removed_count: 0,
            latest_seq_by_key: (config["max_msgs_per_subject"] == 1).then(Map::default),
            msg_ids: Map::default(),
            ack_prefix: format!("{{\"stream\":\"{name}\",\"seq\":").into_bytes(),
            header: Vec::new(),
        }
    }

    pub(crate) fn last_sequence(&self) -> usize {
        self.positions.len()
    }

    pub(crate) fn count(&self) -> usize {
        self.positions.len() - self.removed_count
    }

    #[inline]
    pub(crate) fn message<'a>(&self, log: &'a Log, sequence: usize) -> Option<Message<'a>> {
        let position = self.positions[sequence - 1];
        (position != REMOVED).then(|| log.read(position))
    }

    #[inline]
    pub(crate) fn remove(&mut self, sequence: usize) {
        self.positions[sequence - 1] = REMOVED;
        self.removed_count += 1;
    }

    /// Appends the message and queues its ack, which is sent after the round's flush.
    #[inline]
    pub(crate) fn store(&mut self, log: &mut Log, message: &Message<'_>, reply: Reply<'_>) {
        let sequence = self.positions.len() + 1;
        let mut digits = itoa::Buffer::new();
        let header = &message.body[..message.header_length];
        if header.starts_with(MSG_ID_PREFIX) {
            let hash = self.msg_ids.hasher().hash_one(header);
            let first_seq = *self.msg_ids.entry(hash).or_insert(sequence);
            let has_same_headers = |earlier: Message<'_>| earlier.body.starts_with(header);
            // Compare the headers to rule out a hash collision, unless the first message was
            // removed.
            if first_seq != sequence && self.message(log, first_seq).is_none_or(has_same_headers) {
                let first_seq = digits.format(first_seq).as_bytes();
                return reply.send(&[&self.ack_prefix, first_seq, b",\"duplicate\":true}"]);
            }
        }
        self.positions.push(log.append(message));
        if let Some(values) = &mut self.latest_seq_by_key {
            match values.get_mut(message.subject) {
                Some(value) => {
                    let old = std::mem::replace(value, sequence);
                    self.remove(old);
                }
                None => drop(values.insert(message.subject.into(), sequence)),
            }
        }
        reply.send(&[&self.ack_prefix, digits.format(sequence).as_bytes(), b"}"]);
    }

    /// Answers a direct get of a key's value.
    pub(crate) fn get(&mut self, log: &Log, subject: &[u8], reply: Reply<'_>) {
        let sequence = self
            .latest_seq_by_key
            .as_ref()
            .and_then(|values| values.get(subject));
        let found = sequence.and_then(|sequence| Some((*sequence, self.message(log, *sequence)?)));
        let header = &mut self.header;
        header.clear();
        let mut payload: &[u8] = b"\r\n";
        if let Some((sequence, message)) = found {
            put(
                header,
                &[b"NATS/1.0\r\nNats-Stream: ", self.name.as_bytes()],
            );
            put(
                header,
                &[b"\r\nNats-Subject: ", subject, b"\r\nNats-Sequence: "],
            );
            put_number(header, sequence, b"\r\nNats-Time-Stamp: ");
            let time = Timestamp::from_nanosecond(message.time_ns.into()).unwrap_or_default();
            // Writing to a `Vec` cannot fail.
            let _ = DateTimePrinter::new().print_timestamp(&time, &mut *header);
            payload = &message.body[message.header_length..];
        } else {
            header.extend_from_slice(b"NATS/1.0 404 Message Not Found");
        }
        header.extend_from_slice(b"\r\n\r\n");
        put(reply.out, &[b"HMSG ", reply.subject, reply.sid]);
        put_number(reply.out, header.len(), b" ");
        put_number(reply.out, header.len() + payload.len() - 2, b"\r\n");
        put(reply.out, &[header, payload]);
    }
}
