//! The requests that wait for a decision of the catalog's leader. *Control path.*
//!
//! Invariant: `bytes` is the sum over the requests, and at most [`QUEUED_BYTES_MAX`].

use super::context::Context;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_api::errors;
use trunkline_base::clock::Now;
use trunkline_jetstream::cluster::messages::ClientRequest;

#[derive(Debug, Default)]
pub(super) struct DecisionQueue {
    /// Each with the time at which it is given up.
    requests: VecDeque<(ClientRequest, Now)>,
    bytes: usize,
}

/// Each queue of requests refuses further ones beyond this.
pub(super) const QUEUED_BYTES_MAX: usize = 32 << 20;
/// How long a request waits for its turn, or for its stream.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(10);

impl DecisionQueue {
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Adds a request, or refuses it if the queue is full.
    pub(super) fn push(&mut self, asked: ClientRequest, context: &mut Context) {
        if self.bytes + asked.bytes() > QUEUED_BYTES_MAX {
            return context.refuse(asked, errors::STREAM_TOO_MANY_REQUESTS);
        }
        self.bytes += asked.bytes();
        self.requests
            .push_back((asked, context.time.now.after(WAIT_MAX)));
    }

    pub(super) fn pop(&mut self) -> Option<(ClientRequest, Now)> {
        let (asked, until) = self.requests.pop_front()?;
        self.bytes -= asked.bytes();
        debug_assert_eq!(self.bytes == 0, self.requests.is_empty());
        Some((asked, until))
    }

    /// Returns requests that were just popped to the front, in their order.
    pub(super) fn put_back(&mut self, popped: Vec<(ClientRequest, Now)>) {
        for (asked, until) in popped.into_iter().rev() {
            self.bytes += asked.bytes();
            self.requests.push_front((asked, until));
        }
        debug_assert!(self.bytes <= QUEUED_BYTES_MAX);
    }
}
