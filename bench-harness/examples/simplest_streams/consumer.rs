//! A pull consumer. It delivers each message once, and its pull requests never expire.

use crate::log::Log;
use crate::simplest::{decimal, matches};
use crate::stream::Stream;
use crate::{put, put_number};
use serde_json::Value;
use std::collections::VecDeque;

pub(crate) struct Consumer {
    /// The qualified name, `STREAM.CONSUMER`.
    pub(crate) name: Vec<u8>,
    pub(crate) stream: usize,
    /// The prefix of a delivery's reply subject, up to the stream sequence.
    pub(crate) ack_front: Vec<u8>,
    filter: Option<Vec<u8>>,
    /// Undelivered sequences, up to stream sequence `seen`.
    backlog: VecDeque<usize>,
    seen: usize,
    delivered: usize,
    wants_acks: bool,
    /// For each recent delivery, whether its ack is still pending.
    waits: VecDeque<bool>,
    /// The connection and the remaining batch size of each pull request.
    requests: VecDeque<(usize, usize)>,
    /// The timestamp of the last delivered message, and its cached encoding `.DIGITS.`.
    time: (u64, Vec<u8>),
}

impl Consumer {
    pub(crate) fn new(name: &str, stream: usize, config: &Value) -> Consumer {
        Consumer {
            name: name.into(),
            stream,
            ack_front: format!("$JS.ACK.{name}.1.").into_bytes(),
            filter: config["filter_subject"].as_str().map(Vec::from),
            backlog: VecDeque::new(),
            seen: 0,
            delivered: 0,
            wants_acks: config["ack_policy"] != "none",
            waits: VecDeque::new(),
            requests: VecDeque::new(),
            time: (0, Vec::new()),
        }
    }

    /// Returns the numbers of undelivered and unacknowledged messages.
    pub(crate) fn pending(&self) -> (usize, usize) {
        (
            self.backlog.len(),
            self.waits.iter().filter(|waits| **waits).count(),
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
        ids: &[Vec<u8>],
        outgoing: &mut [Vec<u8>],
    ) {
        let new = self.seen + 1..stream.last_sequence() + 1;
        self.seen = stream.last_sequence();
        match &self.filter {
            None => self.backlog.extend(new),
            Some(filter) => self.backlog.extend(new.filter(|sequence| {
                let message = stream.message(log, *sequence);
                message.is_some_and(|message| matches(filter, message.subject))
            })),
        }
        while let Some((connection, wanted)) = self.requests.front_mut() {
            let id = &ids[*connection];
            let out = &mut outgoing[*connection];
            while *wanted > 0 {
                let Some(sequence) = self.backlog.pop_front() else {
                    return;
                };
                let Some(message) = stream.message(log, sequence) else {
                    continue;
                };
                *wanted -= 1;
                self.delivered += 1;
                if self.wants_acks {
                    self.waits.push_back(true);
                }
                let (time_ns, time) = &mut self.time;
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
                put(out, &[b"MSG ", message.subject, id, &self.ack_front]);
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
        let mut numbers = subject[self.ack_front.len()..]
            .split(|byte| *byte == b'.')
            .map(decimal);
        let (Some(sequence), Some(delivery)) = (numbers.next(), numbers.next()) else {
            return;
        };
        // The last element of `ack_pending` belongs to delivery number `self.delivered`.
        let place = (delivery + self.waits.len()).checked_sub(self.delivered + 1);
        let waits = place.and_then(|place| self.waits.get_mut(place));
        if waits.is_some_and(std::mem::take) && stream.is_work_queue {
            stream.remove(sequence);
        }
        while self.waits.front() == Some(&false) {
            self.waits.pop_front();
        }
    }
}
