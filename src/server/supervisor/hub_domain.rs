//! Handles a leaf node that shares the system account and the JetStream domain of its hub. *Control
//! path*, on the main thread.
//!
//! nats-server would join the hub's cluster. A Trunkline server without streams disables its own
//! JetStream instead, so that its clients use the hub's. A server with streams keeps them, and
//! raises an alert.
//!
//! A server also keeps its JetStream if it runs NATS Streaming, or if `extension_hint` is
//! `no_extend`. An explicit `enabled: false` is better than this switch: clients can create local
//! streams while the hub is unreachable, and a member of a leaf cluster waits up to `META_WAIT`
//! after a restart.

use super::Broker;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use trunkline_base::log::Level;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a cluster member waits for the meta group's state, which lists the other members'
/// streams. That state never arrives if those members have disabled their JetStream.
const META_WAIT: Duration = Duration::from_secs(10);

impl Broker<'_> {
    /// The time until the next check, or `None` if the server can no longer switch to its hub's
    /// JetStream.
    pub(super) fn hub_domain_due_in(&self) -> Option<Duration> {
        let settings = &self.running.settings;
        let may_defer = !self.running.request.as_ref()?.uses_hub_jetstream
            && settings.options.may_join_domain()
            && !settings.capacity.domain.has_streams.load(Relaxed);
        may_defer.then_some(POLL_INTERVAL)
    }

    /// Switches to the hub's JetStream if this server shares the hub's domain and knows of no
    /// streams. A cluster member first waits up to `META_WAIT` for the meta group's state.
    pub(super) fn advance_hub_domain(&mut self) {
        let settings = &self.running.settings;
        let now = self.clock.now();
        let domain = &settings.capacity.domain;
        if self.hub_domain_due_in().is_none() || !domain.matches_hub.load(Relaxed) {
            return;
        }

        let waited = now.since(*self.hub_domain_since.get_or_insert(now));
        let knows_streams =
            !settings.options.is_replicated() || domain.knows_meta_state.load(Relaxed);
        if let Some(request) = &mut self.running.request
            && (knows_streams || waited >= META_WAIT)
        {
            request.uses_hub_jetstream = true;
            let text = "This server has no streams, so it turns its JetStream off, and its clients \
                        use that of the hub. Set `enabled: false` in its jetstream block";
            self.log(Level::Warn, text);
            self.reload(None);
        }
    }
}
