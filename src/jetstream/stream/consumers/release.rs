//! The job that removes messages which consumers have finished with. *Hot path.*
//!
//! With interest or work queue retention, each ack checks all consumers.

use crate::consumer::config::ConsumerConfig;
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::{Filter, Sequence};

/// Removes the matching messages in a range that no consumer needs.
#[derive(Debug)]
pub(in crate::stream) struct ReleaseJob {
    pub(in crate::stream) filter: Filter,
    pub(in crate::stream) next: Sequence,
    pub(in crate::stream) last: Sequence,
    /// Whether the messages were released by a [worker](ConsumerConfig::serves_clients): a consumer
    /// that serves clients, rather than a mirror or source. In a work queue, such a release is
    /// final, even if another worker takes over their subject before they are removed.
    pub(in crate::stream) is_from_worker: bool,
    pub(in crate::stream) cause: Cause,
}

impl ReleaseJob {
    pub(in crate::stream) fn new(filter: Filter, first: Sequence, last: Sequence) -> ReleaseJob {
        ReleaseJob {
            filter,
            next: first,
            last,
            is_from_worker: false,
            cause: Cause::Released,
        }
    }

    /// Attributes the release to a consumer that has finished with the messages.
    pub(in crate::stream) fn by_consumer(self, consumer: &ConsumerConfig) -> ReleaseJob {
        ReleaseJob {
            is_from_worker: consumer.serves_clients(),
            ..self
        }
    }
}
