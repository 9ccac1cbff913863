//! Distributes a batch of messages round-robin among the pull requests of the first non-empty
//! queue. *Hot path.*
//!
//! The result is the same as calling [`Requests::choose`] and [`Requests::serve`] for each message.
//! But a request's eligibility is only checked for its first message, and the queue is rotated
//! once, at the end. A round stops before a request that must end or be skipped, and after one that
//! is complete.

use super::{Ended, Interest, PINNED, ReplySubject, Requests};
use crate::consumer::delivery::Recipients;
use crate::consumer::delivery_batch::Taken;
use trunkline_base::clock::Now;

/// The state of distributing one batch. The caller must call [`Round::finish`].
#[derive(Debug)]
#[must_use = "the requests are not in order before it is finished"]
pub(in crate::consumer) struct Round<'a> {
    requests: &'a mut Requests,
    now: Now,
    line: usize,
    /// The request that gets the next message.
    key: u32,
    /// The number of requests that have received a message. They are at the front of the queue.
    members: usize,
    /// Whether every request in the queue has received a message.
    has_all: bool,
    /// The number of messages delivered that did not complete their request.
    taken: u64,
    /// The size of the message that completed its request.
    completing: Option<i64>,
}

impl Requests {
    /// Starts a round. Returns `None` if no request is waiting, or if a client must be pinned
    /// first.
    #[inline]
    pub(in crate::consumer) fn round(&mut self, now: Now) -> Option<Round<'_>> {
        let line = match &self.pins {
            Some(pins) => pins.is_set().then_some(PINNED)?,
            None => self.lines.iter().position(|line| line.first().is_some())?,
        };
        Some(Round {
            key: self.lines[line].first()?,
            requests: self,
            now,
            line,
            members: 0,
            has_all: false,
            taken: 0,
            completing: None,
        })
    }
}

impl Round<'_> {
    /// Offers a message of this size to the current request.
    #[inline]
    pub(in crate::consumer) fn offer(&mut self, size: u64, interest: &mut dyn Interest) -> Taken {
        let size = i64::try_from(size).unwrap_or(i64::MAX);
        if !self.has_all && !self.admit(size, interest) {
            return Taken::No;
        }
        let request = &mut self.requests.entries[self.key];
        if request.is_too_small_for(size) {
            return Taken::No;
        }
        if request.messages <= 1 || request.bytes == size {
            self.completing = Some(size);
            return Taken::AsLast;
        }
        request.messages -= 1;
        request.bytes -= if request.bytes > 0 { size } else { 0 };
        self.taken += 1;
        self.key = request.turn.after().unwrap_or_else(|| {
            self.has_all = true;
            let line = &self.requests.lines[self.line];
            line.first().expect("the queue contains the current request")
        });
        Taken::Yes
    }

    /// Whether the current request joins the round, starting with a message of this size.
    fn admit(&mut self, size: i64, interest: &mut dyn Interest) -> bool {
        let requests = &mut *self.requests;
        let request = &mut requests.entries[self.key];
        // A request with overflow thresholds cannot join a round, because the consumer's counts
        // must be checked against them for each message.
        let takes_part = request.expires > self.now
            && !request.has_conditions()
            && !request.is_too_small_for(size)
            && (request.heard_in == requests.slice || interest.exists(&request.reply));
        if takes_part {
            request.heard_in = requests.slice;
            requests.passed_over = 0;
            requests.record_served(self.key, self.now);
            self.members += 1;
        }
        takes_part
    }

    /// Returns the recipients, if any message was taken. A request that ends is added to `ended`.
    #[inline]
    pub(in crate::consumer) fn finish(self, ended: &mut Vec<Ended>) -> Option<Recipients> {
        let requests = self.requests;
        let to = {
            let keys = requests.lines[self.line].iter(&requests.entries);
            let reply = |key| ReplySubject::clone(requests.reply(key));
            let mut replies = keys.take(self.members).map(reply);
            Recipients {
                first: replies.next()?,
                others: replies.collect(),
            }
        };
        requests.wanted -= u128::from(self.taken);
        // Rotate the queue until the current request is at its front.
        while let Some(first) = requests.lines[self.line].first()
            && first != self.key
        {
            requests.requeue(first);
        }
        if let Some(size) = self.completing {
            requests.count_message(self.key, size, ended);
        }
        Some(to)
    }
}
