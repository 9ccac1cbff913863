//! Polls the server for the number of messages that a run's consumers have yet to receive or
//! acknowledge.

use super::MISSING_TIMEOUT;
use super::api::Api;
use crate::load::{LoadError, Target};
use serde_json::json;
use std::time::{Duration, Instant};

/// How long the backlog may stay unchanged before the wait is abandoned. A delivery lost with its
/// connection is redelivered only after the consumer's `ack_wait`, which is 30 s by default.
const STALL_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout of each request. It is short, because a cluster drops requests during an election
/// and they must be retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::load) struct Backlog {
    pool: Vec<Target>,
    /// For each consumer: its stream's name, its own name, and the index of the subject group that
    /// it reads.
    consumers: Vec<(String, String, u32)>,
    /// Whether the streams are work queues, which must end up empty.
    is_work_queue: bool,
    /// The last count, and when it changed.
    last_count: Option<u64>,
    changed_at: Instant,
    /// Since when the servers have not found one of the consumers.
    missing_since: Option<Instant>,
}

impl Backlog {
    pub(super) fn new(
        pool: Vec<Target>,
        consumers: Vec<(String, String, u32)>,
        is_work_queue: bool,
    ) -> Backlog {
        Backlog {
            pool,
            consumers,
            is_work_queue,
            last_count: None,
            changed_at: Instant::now(),
            missing_since: None,
        }
    }

    /// Queries the server once. Returns `true` if more deliveries can be expected.
    pub(in crate::load) fn is_draining(&mut self) -> bool {
        let api = Api::open(&self.pool[0]);
        let counted = api.and_then(|api| self.count(&mut api.with_timeout(REQUEST_TIMEOUT)));

        if !counted.as_ref().is_err_and(LoadError::is_not_found) {
            self.missing_since = None;
        } else if self
            .missing_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > MISSING_TIMEOUT
        {
            return false;
        }

        match counted {
            Ok(0) => return false,
            Ok(count) if self.last_count != Some(count) => {
                self.last_count = Some(count);
                self.changed_at = Instant::now();
            }
            Ok(_) => {}
            // Try the next server on the next call.
            Err(_) => self.pool.rotate_left(1),
        }
        self.changed_at.elapsed() < STALL_TIMEOUT
    }

    pub(super) fn count(&self, api: &mut Api) -> Result<u64, LoadError> {
        let mut remaining = 0;
        for (stream, consumer, _) in &self.consumers {
            let info = api.request(&format!("CONSUMER.INFO.{stream}.{consumer}"), &json!({}))?;
            let count = |field: &str| info[field].as_u64().unwrap_or(0);
            remaining += count("num_ack_pending") + count("num_pending");
            if self.is_work_queue {
                let info = api.request(&format!("STREAM.INFO.{stream}"), &json!({}))?;
                remaining += info["state"]["messages"].as_u64().unwrap_or(0);
            }
        }
        Ok(remaining)
    }
}
