//! Tracks one connection's core NATS requests that are waiting for a response. *Hot path.*
//!
//! A response echoes its request's stamp (the sequence and send times in the payload), so latencies
//! need no per-request state. Timeouts are derived from checkpoints, which record how many requests
//! had been sent at each tick.

use super::counters::Counters;
use crate::record::Verdict;
use crate::scenario::{Rate, Scenario};
use crate::stamp::Stamp;
use crate::verification::PendingRequests;
use crate::wire::{Message, decimal};
use std::collections::VecDeque;

/// A requester cycles through this many reply subjects.
const REPLY_SUBJECTS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Requests {
    /// The reply subject: a fixed prefix and a number.
    reply: Vec<u8>,
    prefix_length: usize,
    /// The window. A load with a fixed rate has none.
    in_flight_max: Option<u64>,
    in_flight: u64,
    sent: u64,
    response_count: u64,
    damaged: u64,
    /// `None` without verification.
    outstanding: Option<PendingRequests>,
    /// The number of replies that could not be matched to a request. Their requests still appear to
    /// be open.
    unmatched: u64,
    /// Pairs of a time and the value of `sent` at that time, oldest first.
    checkpoints: VecDeque<(u64, u64)>,
    /// Requests below this number can no longer time out.
    expired_below: u64,
}

impl Requests {
    pub(super) fn new(scenario: &Scenario, window: u32, inbox: String) -> Requests {
        Requests {
            prefix_length: inbox.len(),
            reply: inbox.into_bytes(),
            in_flight_max: (scenario.rate == Rate::Saturate).then_some(window.into()),
            in_flight: 0,
            sent: 0,
            response_count: 0,
            damaged: 0,
            outstanding: scenario.verify.then(PendingRequests::default),
            unmatched: 0,
            checkpoints: VecDeque::new(),
            expired_below: 0,
        }
    }

    /// Returns the number of free slots in the window.
    pub(super) fn free_slots(&self) -> u64 {
        match self.in_flight_max {
            Some(max) => max.saturating_sub(self.in_flight),
            None => u64::MAX,
        }
    }

    /// Counts a request, and returns its reply subject.
    pub(super) fn start_request(&mut self) -> &[u8] {
        self.reply.truncate(self.prefix_length);
        decimal::write(&mut self.reply, self.sent % REPLY_SUBJECTS);
        self.sent += 1;
        self.in_flight += 1;
        if let Some(outstanding) = &mut self.outstanding {
            outstanding.record_request();
        }
        &self.reply
    }

    pub(super) fn handle_reply(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        is_stamped: bool,
    ) {
        if message.is_no_responders {
            counters.record_rejection(now_ns);
            self.unmatched += 1;
            self.in_flight = self.in_flight.saturating_sub(1);
            return;
        }
        let reply_number = message.subject.get(self.prefix_length..);
        let is_own_reply = |stamp: &Stamp| {
            #[expect(clippy::cast_possible_truncation, reason = "the sequence's own width")]
            let age = (self.sent as u32).wrapping_sub(stamp.sequence);
            let request = self.sent.wrapping_sub(age.into());
            reply_number.and_then(decimal::parse) == Some(request % REPLY_SUBJECTS)
        };
        let stamp = match &mut self.outstanding {
            Some(outstanding) => {
                let stamp = Stamp::read(message.payload).ok().filter(is_own_reply);
                match stamp {
                    // A duplicate must not count as the response to another request.
                    Some(stamp) if !outstanding.record_response(stamp.sequence) => return,
                    Some(_) => {}
                    None => {
                        self.damaged += 1;
                        self.unmatched += 1;
                    }
                }
                stamp
            }
            None if is_stamped => Stamp::read_unverified(message.payload),
            None => None,
        };
        counters.counts.acknowledged += 1;
        counters.record_delivery(message.payload.len(), now_ns);
        if let Some(stamp) = stamp {
            let (corrected_ns, service_ns) = stamp.delays(now_ns);
            counters.record_latency(corrected_ns, service_ns);
        }
        self.response_count += 1;
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Times out the open requests that were written before the given time. Returns how many timed
    /// out.
    pub(super) fn expire(&mut self, now_ns: u64, written_before_ns: u64) -> u64 {
        self.checkpoints.push_back((now_ns, self.sent));
        let mut limit = self.expired_below;
        while let Some(&(time_ns, sent)) = self.checkpoints.front()
            && time_ns < written_before_ns
        {
            self.checkpoints.pop_front();
            limit = limit.max(sent);
        }
        self.expire_below(limit)
    }

    /// Times out all open requests. Returns how many timed out.
    pub(super) fn expire_all(&mut self) -> u64 {
        self.expire_below(self.sent)
    }

    fn expire_below(&mut self, limit: u64) -> u64 {
        let expired = match &self.outstanding {
            Some(open) => {
                let open = open.count_in_range(self.expired_below..limit);
                // Some of these requests did get a reply, which could not be matched to them.
                let unmatched_replies = open.min(self.unmatched);
                self.unmatched -= unmatched_replies;
                open - unmatched_replies
            }
            // Without verification, responses are assumed to arrive in order.
            None => self.in_flight.saturating_sub(self.sent - limit),
        };
        self.expired_below = limit;
        self.in_flight = self.in_flight.saturating_sub(expired);
        expired
    }

    pub(super) fn verdict(&self, is_complete: bool) -> Verdict {
        let mut verdict = match &self.outstanding {
            Some(open) => open.verdict(is_complete),
            None => Verdict {
                unanswered: u64::from(is_complete) * self.sent.saturating_sub(self.response_count),
                duplicated: self.response_count.saturating_sub(self.sent),
                ..Verdict::default()
            },
        };
        // A damaged response does not identify its request. Count that request as damaged, and not
        // also as unanswered.
        verdict.damaged = self.damaged;
        verdict.unanswered = verdict.unanswered.saturating_sub(self.damaged);
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_on_the_subject_of_another_request_is_damaged() {
        for (subject, damaged) in [("inbox.1", 0), ("inbox.0", 1)] {
            let mut requests = Requests::new(&Scenario::default(), 2, "inbox.".to_owned());
            requests.start_request();
            requests.start_request();
            let mut payload = [0; 16];
            let stamp = Stamp {
                publisher: 0,
                sequence: 1,
                intended_ns: 0,
                written_ns: 0,
            };
            stamp.write(&mut payload);

            let reply = Message {
                subscription: Some(1),
                subject: subject.as_bytes(),
                reply: None,
                header: b"",
                payload: &payload,
                is_no_responders: false,
            };
            requests.handle_reply(&reply, 1, &mut Counters::new(false), true);
            assert_eq!(requests.verdict(false).damaged, damaged);
        }
    }

    #[test]
    fn a_request_without_a_response_times_out_once_and_frees_its_slot() {
        for verify in [true, false] {
            let scenario = Scenario {
                verify,
                ..Scenario::default()
            };
            let mut requests = Requests::new(&scenario, 2, "inbox.".to_owned());
            requests.start_request();
            assert_eq!(requests.expire(100, 0), 0);
            requests.start_request();
            assert_eq!((requests.expire(200, 100), requests.free_slots()), (0, 0));
            assert_eq!((requests.expire(300, 101), requests.free_slots()), (1, 1));
            assert_eq!(requests.expire_all(), 1);
            assert_eq!(requests.expire(900, 800), 0);
            assert_eq!(requests.verdict(true).unanswered, 2);
        }
    }
}
