//! A pull consumer. It delivers each message once, and its pull requests never expire.

use crate::log::Log;
use crate::simplest::{matches, parse_decimal};
use crate::stream::Stream;
use crate::{put, put_number};
use serde_json::Value;
use std::collections::VecDeque;

pub(crate) struct Consumer {
    /// The qualified name, `STREAM.CONSUMER`.
    pub(crate) name: Vec<u8>,
    pub(crate) stream: usize,
    /// The prefix of a delivery's reply subject, up to the stream sequence.
    pub(crate) ack_prefix: Vec<u8>,
    filter: Option<Vec<u8>>,
    /// Undelivered sequences, up to stream sequence `scanned_seq`.
    backlog: VecDeque<usize>,
    scanned_seq: usize,
    delivered: usize,
    wants_acks: bool,
    /// For each recent delivery, whether its ack is still pending.
    ack_pending: VecDeque<bool>,
    /// The connection and the remaining batch size of each pull request.
    requests: VecDeque<(usize, usize)>,
    /// The timestamp of the last delivered message, and its cached encoding `.DIGITS.`.
    cached_time: (u64, Vec<u8>),
}

impl Consumer {
    pub(crate) fn new(name: &str, stream: usize, config: &Value) -> Consumer {
        Consumer {
            name: name.into(),
            stream,
            ack_prefix: format!("$JS.ACK.{name}.1.").into_bytes(),
            filter: config["filter_subject"].as_str().map(Vec::from),
            backlog: VecDeque::new(),
            scanned_seq: 0,
            delivered: 0,
            wants_acks: config["ack_policy"] != "none",
            ack_pending: VecDeque::new(),
            requests: VecDeque::new(),
            cached_time: (0, Vec::new()),
        }
    }

    /// Returns the numbers of undelivered and unacknowledged messages.
    pub(crate) fn pending(&self) -> (usize, usize) {
        (
            self.backlog.len(),
            self.ack_pending
                .iter()
                .filter(|ack_pending| **ack_pending)
                .count(),
        )
    }

    pub(crate) fn pull(&mut self, connection: usize, batch: usize) {
        self.requests.push_back((connection, batch));
    }

    /// Adds the stream's new messages to the backlog, and serves pull requests in FIFO order.
    pub(crate) fn deliver(
        &mut self,
        stream: &Stream,
        log: &Log,
        sids: &[Vec<u8>],
        outgoing: &mut [Vec<u8>],
    ) {
        let new_sequences = self.scanned_seq + 1..stream.last_sequence() + 1;
        self.scanned_seq = stream.last_sequence();
        match &self.filter {
            None => self.backlog.extend(new_sequences),
            Some(filter) => self.backlog.extend(new_sequences.filter(|sequence| {
                let message = stream.message(log, *sequence);
                message.is_some_and(|message| matches(filter, message.subject))
            })),
        }
        while let Some((connection, remaining)) = self.requests.front_mut() {
            let sid = &sids[*connection];
            let out = &mut outgoing[*connection];
            while *remaining > 0 {
                let Some(sequence) = self.backlog.pop_front() else {
                    return;
                };
                let Some(message) = stream.message(log, sequence) else {
                    continue;
                };
                *remaining -= 1;
                self.delivered += 1;
                if self.wants_acks {
                    self.ack_pending.push_back(true);
                }
                let (time_ns, time) = &mut self.cached_time;
                if *time_ns != message.time_ns {
                    *time_ns = message.time_ns;
                    time.clear();
                    put(
                        time,
                        &[b".", itoa::Buffer::new().format(*time_ns).as_bytes(), b"."],
                    );
                }
                if message.header_length > 0 {
                    out.push(b'H');
                }
                put(out, &[b"MSG ", message.subject, sid, &self.ack_prefix]);
                put_number(out, sequence, b".");
                put_number(out, self.delivered, time);
                put_number(out, self.backlog.len(), b" ");
                if message.header_length > 0 {
                    put_number(out, message.header_length, b" ");
                }
                // The length excludes the body's trailing CRLF.
                put_number(out, message.body.len() - 2, b"\r\n");
                out.extend_from_slice(message.body);
            }
            self.requests.pop_front();
        }
    }

    /// Handles an ack. `subject` is the reply subject of the acknowledged delivery.
    #[inline]
    pub(crate) fn acknowledge(&mut self, subject: &[u8], stream: &mut Stream) {
        let mut numbers = subject[self.ack_prefix.len()..]
            .split(|byte| *byte == b'.')
            .map(parse_decimal);
        let (Some(sequence), Some(delivery_seq)) = (numbers.next(), numbers.next()) else {
            return;
        };
        // The last element of `ack_pending` belongs to delivery number `self.delivered`.
        let index = (delivery_seq + self.ack_pending.len()).checked_sub(self.delivered + 1);
        let ack_pending = index.and_then(|index| self.ack_pending.get_mut(index));
        if ack_pending.is_some_and(std::mem::take) && stream.is_work_queue {
            stream.remove(sequence);
        }
        while self.ack_pending.front() == Some(&false) {
            self.ack_pending.pop_front();
        }
    }
}
