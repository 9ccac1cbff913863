//! Queues the requests that await a decision by the meta leader. Accounts are served round-robin.
//! *Control path.*

use super::context::Context;
use std::time::Duration;
use trunkline_api::admission::META_QUEUE;
use trunkline_api::errors;
use trunkline_base::clock::MonoTime;
use trunkline_base::fair_queue::{FairQueue, Queued};
use trunkline_jetstream::cluster::messages::ClientRequest;

#[derive(Debug, Default)]
pub(super) struct DecisionQueue(FairQueue<QueuedRequest>);

#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub(super) request: ClientRequest,
    pub(super) deadline: MonoTime,
}

/// Maximum time that a request waits in the queue, or for its stream to become ready.
pub(super) const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

impl Queued for QueuedRequest {
    fn account(&self) -> &str {
        &self.request.account
    }

    fn bytes(&self) -> usize {
        self.request.bytes()
    }
}

impl DecisionQueue {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a request, or rejects it if its account has used up its share of the queue.
    pub(super) fn push(&mut self, request: ClientRequest, context: &mut Context) {
        let deadline = context.time.now.after(QUEUE_TIMEOUT);
        if let Err(rejected) = self.0.push(QueuedRequest { request, deadline }, META_QUEUE) {
            context.reject(rejected.request, errors::STREAM_TOO_MANY_REQUESTS);
        }
    }

    pub(super) fn pop(&mut self) -> Option<QueuedRequest> {
        self.0.pop()
    }

    /// Returns just-popped requests to the front of the queue, in order.
    pub(super) fn put_back(&mut self, popped: Vec<QueuedRequest>) {
        self.0.requeue_front(popped);
    }
}
