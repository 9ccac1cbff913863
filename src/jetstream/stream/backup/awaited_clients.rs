//! Keeps the durable consumers of a restored interest stream until their clients return. *Control
//! path.*
//!
//! Applications usually return long after a restore. If a consumer reached its `inactive_threshold`
//! meanwhile, the stream would remove the restored messages with it.
//!
//! The state [`work::RESTORED`] maps each such consumer to its number of deliveries at the restore,
//! so the wait outlasts restarts and elections. An offline restore writes `null` for all consumers.

use crate::config::Retention;
use crate::stream::States;
use crate::stream::core::Core;
use crate::stream::saved::work;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_log::SavedState;

type Deliveries = BTreeMap<String, u64>;

/// The threshold only starts to count at a consumer's first use, so this stands for no limit.
const RETURN_TIMEOUT: Duration = Duration::from_hours(24 * 365);

/// Makes the consumers in the states of a stream that is restored offline wait for their clients.
pub fn mark_restored(states: &mut States) {
    let state = SavedState {
        value: b"null".to_vec(),
        changes: Vec::new(),
    };
    states.insert(work::RESTORED.into(), state);
}

impl Core {
    /// Continues the wait when the stream becomes leader.
    pub(in crate::stream) fn resume_awaiting_clients(&mut self) {
        if let Some(awaited) = work::get::<Option<Deliveries>>(&self.log, work::RESTORED) {
            self.await_clients(awaited.as_ref());
        }
    }

    /// Suspends the threshold of the consumers in `earlier` that have delivered nothing since, or
    /// of all consumers if there is no such list.
    pub(in crate::stream) fn await_clients(&mut self, earlier: Option<&Deliveries>) {
        let time = self.time;
        let mut awaited = Deliveries::new();
        for consumer in self.consumers.iter() {
            let config = consumer.config();
            let can_lose_messages = self.config.retention == Retention::Interest
                && config.is_durable()
                && config.inactive_threshold.0 > 0;
            if !can_lose_messages {
                continue;
            }

            let deliveries = consumer.counts(time).delivered.consumer_sequence;
            if earlier.is_none_or(|earlier| earlier.get(consumer.name()) == Some(&deliveries)) {
                awaited.insert(consumer.name().to_owned(), deliveries);
            }
        }

        for name in awaited.keys() {
            self.with_consumer(name, time, |consumer, _, _| {
                consumer.expect_client_until(time.now.after(RETURN_TIMEOUT));
            });
        }
        if awaited.is_empty() {
            work::remove(&mut self.log, work::RESTORED);
        } else {
            work::put(&mut self.log, work::RESTORED, &awaited);
        }
    }
}
