//! Polls the server for the number of messages that a run's consumers have yet to receive or
//! acknowledge.

use super::api::Api;
use crate::load::{LoadError, Target};
use serde_json::json;
use std::time::{Duration, Instant};

/// How long the backlog may stay unchanged before the wait is abandoned. A delivery lost with its
/// connection is redelivered only after the consumer's `ack_wait`, which is 30 s by default.
const PATIENCE: Duration = Duration::from_secs(40);
/// The timeout of each request. It is short, because a cluster drops requests during an election
/// and they must be retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::load) struct Backlog {
    pool: Vec<Target>,
    /// For each consumer: its stream's name, its own name, and the index of the subject group that
    /// it reads.
    consumers: Vec<(String, String, u32)>,
    /// Whether the streams are work queues, which must end up empty.
    is_queue: bool,
    /// The last count, and when it changed.
    last: Option<u64>,
    changed: Instant,
}

impl Backlog {
    pub(super) fn new(
        pool: Vec<Target>,
        consumers: Vec<(String, String, u32)>,
        is_queue: bool,
    ) -> Backlog {
        Backlog {
            pool,
            consumers,
            is_queue,
            last: None,
            changed: Instant::now(),
        }
    }

    /// Queries the server once. Returns `true` if more deliveries can be expected.
    pub(in crate::load) fn is_draining(&mut self) -> bool {
        let api = Api::open(&self.pool[0]);
        match api.and_then(|api| self.count(&mut api.with_timeout(REQUEST_TIMEOUT))) {
            Ok(0) => return false,
            Ok(count) if self.last != Some(count) => {
                self.last = Some(count);
                self.changed = Instant::now();
            }
            Ok(_) => {}
            // Try the next server on the next call.
            Err(_) => self.pool.rotate_left(1),
        }
        self.changed.elapsed() < PATIENCE
    }

    pub(super) fn count(&self, api: &mut Api) -> Result<u64, LoadError> {
        let mut left = 0;
        for (stream, consumer, _) in &self.consumers {
            let info = api.request(&format!("CONSUMER.INFO.{stream}.{consumer}"), &json!({}))?;
            let count = |field: &str| info[field].as_u64().unwrap_or(0);
            left += count("num_ack_pending") + count("num_pending");
            if self.is_queue {
                let info = api.request(&format!("STREAM.INFO.{stream}"), &json!({}))?;
                left += info["state"]["messages"].as_u64().unwrap_or(0);
            }
        }
        Ok(left)
    }
}
