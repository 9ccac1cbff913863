//! Starts the server's JetStream cluster coordinator (the part that keeps the server in the
//! cluster), and passes it settings and the messages of hosts. *Control path.*

use super::Storage;
use super::coordinator::{ClusterCoordinator, moment};
use super::part::Part;
use super::port::Port;
use super::setup::{COORDINATOR_SHARD, cluster_setup};
use crate::shard::Shard;
use crate::shard::common::Common;
use crate::shard::slots::Owner;
use std::sync::Arc;
use trunkline_coordinator::Coordinator;
use trunkline_jetstream::cluster::ToCoordinator;
use trunkline_jetstream::restored::Restored;
use trunkline_log::StreamDirectory;
use trunkline_wal::Replay;

impl Shard {
    /// Starts the coordinator with everything that startup recovered from the store. Call this on
    /// the first shard of a clustered server, instead of [`distribute_streams`] and
    /// [`Shard::inherit`]. `replay` lists the Raft members whose state was found or lost. The found
    /// ones must match the recovered state that was given to the WAL.
    ///
    /// [`distribute_streams`]: super::distribute_streams
    pub fn start_coordinator(
        &mut self,
        recovered: Vec<(Arc<StreamDirectory>, Restored)>,
        replay: Replay,
    ) {
        assert_eq!(self.id(), COORDINATOR_SHARD);
        let common = &mut self.common;
        let storage = &mut self.storage;
        let setup = cluster_setup(common, storage.is_leaving)
            .expect("the server is in a JetStream cluster");
        let system = (common.settings.system).expect("a clustered server has a system account");
        let seed = storage.secrets.next_u64();

        let port = Port::open(common, Owner::Coordinator, system);
        let slot = port.id.slot;
        let context = &mut common.context();
        let coordinator = Coordinator::new(setup, recovered, replay, seed, moment(context));
        let mut part = Box::new(ClusterCoordinator::new(port, coordinator, context));

        let watches = &mut common.router.interest.watches;
        watches.set_watched(system, true);
        watches.set_urgent(slot, true);
        part.enqueue(&mut common.scheduler);
        storage.coordinator = Some(part);
    }

    /// The coordinator, which only the first shard of a clustered server has. `None` while a reload
    /// has disabled JetStream.
    pub fn coordinator(&self) -> Option<&Coordinator> {
        self.common.settings.options.jetstream.as_ref()?;
        Some(self.storage.coordinator.as_ref()?.coordinator())
    }
}

impl Storage {
    /// Notifies the coordinator, if it is on this shard, of new settings or of lame duck mode.
    pub(in crate::shard) fn update_coordinator(&mut self, common: &mut Common) {
        let Some(part) = &mut self.coordinator else {
            return;
        };

        // Run the coordinator even if JetStream is disabled, so that it suspends itself.
        let coordinator = part.coordinator_mut();
        if let Some(setup) = cluster_setup(common, self.is_leaving) {
            coordinator.handle_setup(setup);
        }
        part.enqueue(&mut common.scheduler);
    }

    pub(in crate::shard) fn send_to_coordinator(
        &mut self,
        common: &mut Common,
        message: ToCoordinator,
    ) {
        if let Some(part) = &mut self.coordinator {
            let time = moment(&common.context());
            part.coordinator_mut().handle_host_message(message, time);
            part.enqueue(&mut common.scheduler);
        }
    }
}
