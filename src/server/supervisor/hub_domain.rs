//! A leaf node that has the system account and the JetStream domain of its hub. *Control path*, on
//! the main thread.
//!
//! nats-server would join the hub's cluster. A Trunkline without streams turns its JetStream off
//! instead, so that its clients use the hub's. One with streams keeps them, and has a trouble.

use super::Broker;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use trunkline_base::log::Level;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A member of a cluster waits so long for the catalog, which has the streams of the others. None
/// comes if the others have turned their JetStream off.
const CATALOG_WAIT: Duration = Duration::from_secs(10);

impl Broker<'_> {
    /// `None` unless the server may yet give way to a hub.
    pub(super) fn hub_domain_due_in(&self) -> Option<Duration> {
        let settings = &self.running.settings;
        let is_open = !self.running.request.as_ref()?.uses_jetstream_of_hub
            && settings.options.may_join_domain()
            && !settings.capacity.domain.has_streams.load(Relaxed);
        is_open.then_some(LOOK_EVERY)
    }

    pub(super) fn advance_hub_domain(&mut self) {
        let settings = &self.running.settings;
        let now = self.clock.now();
        let facts = &settings.capacity.domain;
        if self.hub_domain_due_in().is_none() || !facts.is_that_of_hub.load(Relaxed) {
            return;
        }
        let waited = now.since(*self.has_hub_domain_since.get_or_insert(now));
        let is_known = !settings.options.is_replicated() || facts.knows_catalog.load(Relaxed);
        if let Some(request) = &mut self.running.request
            && (is_known || waited >= CATALOG_WAIT)
        {
            request.uses_jetstream_of_hub = true;
            let text = "This server has no streams, so it turns its JetStream off, and its clients \
                        use that of the hub. Set `enabled: false` in its jetstream block";
            self.log(Level::Warn, text);
            self.reload(None);
        }
    }
}
