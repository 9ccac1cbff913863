//! Distributes a batch of messages round-robin among the pull requests of the first non-empty
//! queue. *Hot path.*
//!
//! The result is the same as calling [`Requests::choose`] and [`Requests::serve`] for each message.
//! But a request's eligibility is only checked for its first message, and the queue is rotated
//! once, at the end. A round stops before a request that must end or be skipped, and after one that
//! is complete.

use super::{Interest, Output, PINNED_QUEUE, ReplySubject, Requests};
use crate::consumer::delivery::Recipients;
use crate::consumer::delivery_batch::Acceptance;
use trunkline_base::clock::MonoTime;

/// The state of distributing one batch. The caller must call [`Round::finish`].
#[derive(Debug)]
#[must_use = "the requests are not in order before it is finished"]
pub(in crate::consumer) struct Round<'a> {
    requests: &'a mut Requests,
    now: MonoTime,
    queue: usize,
    /// The request that gets the next message.
    current_key: u32,
    /// The number of requests that have received a message. They are at the front of the queue.
    served_count: usize,
    /// Whether every request in the queue has received a message.
    has_wrapped: bool,
    /// The demand met by the messages that did not complete their request.
    demand_met: u64,
    /// The size of the message that completed its request.
    final_size: Option<i64>,
}

impl Requests {
    /// Starts a round. Returns `None` if no request is waiting, or if a client must be pinned
    /// first.
    #[inline]
    pub(in crate::consumer) fn start_round(&mut self, now: MonoTime) -> Option<Round<'_>> {
        let queue = match &self.pins {
            Some(pins) => pins.is_set().then_some(PINNED_QUEUE)?,
            None => self
                .queues
                .iter()
                .position(|queue| queue.first().is_some())?,
        };
        Some(Round {
            current_key: self.queues[queue].first()?,
            requests: self,
            now,
            queue,
            served_count: 0,
            has_wrapped: false,
            demand_met: 0,
            final_size: None,
        })
    }
}

impl Round<'_> {
    /// Offers a message of this size to the current request.
    #[inline]
    pub(in crate::consumer) fn offer(
        &mut self,
        size: u64,
        interest: &mut dyn Interest,
    ) -> Acceptance {
        let size = i64::try_from(size).unwrap_or(i64::MAX);
        if !self.has_wrapped && !self.admit(size, interest) {
            return Acceptance::Rejected;
        }

        let request = &mut self.requests.entries[self.current_key];
        if request.is_too_small_for(size) {
            return Acceptance::Rejected;
        }
        if request.is_completed_by(size) {
            self.final_size = Some(size);
            return Acceptance::AcceptedLast;
        }

        self.demand_met += request.deduct(size);
        self.current_key = request.queue_links.next().unwrap_or_else(|| {
            self.has_wrapped = true;
            let first = self.requests.queues[self.queue].first();
            first.expect("the queue contains the current request")
        });
        Acceptance::Accepted
    }

    /// Whether the current request joins the round, starting with a message of this size.
    fn admit(&mut self, size: i64, interest: &mut dyn Interest) -> bool {
        let requests = &mut *self.requests;
        let request = &mut requests.entries[self.current_key];
        // These are the checks of `Requests::choose`, which handles a request that fails one. A
        // request with overflow thresholds cannot join a round, because the consumer's counts must
        // be checked against them for each message.
        let is_eligible = request.expires > self.now
            && !request.has_thresholds()
            && !request.is_too_small_for(size)
            && request.has_subscriber(requests.slice_number, interest);
        if is_eligible {
            request.interest_slice = requests.slice_number;
            requests.declined_count = 0;
            requests.record_served(self.current_key, self.now);
            self.served_count += 1;
        }
        is_eligible
    }

    /// Returns the recipients, if any message was taken. The final status of a request that ends is
    /// added to `statuses`.
    #[inline]
    pub(in crate::consumer) fn finish(self, statuses: &mut Vec<Output>) -> Option<Recipients> {
        let requests = self.requests;
        let recipients = {
            let keys = requests.queues[self.queue].iter(&requests.entries);
            let served = keys.take(self.served_count);
            let mut replies = served.map(|key| ReplySubject::clone(requests.reply(key)));
            Recipients {
                first: replies.next()?,
                others: replies.collect(),
            }
        };

        requests.demand -= u128::from(self.demand_met);

        // Rotate the queue until the current request is at its front.
        while let Some(first) = requests.queues[self.queue].first()
            && first != self.current_key
        {
            requests.requeue(first);
        }

        if let Some(size) = self.final_size {
            requests.count_message(self.current_key, size, statuses);
        }
        Some(recipients)
    }
}
