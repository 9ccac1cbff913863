//! Hosts the server's JetStream cluster coordinator (the part that keeps the server in the
//! cluster), and passes messages between it and the JetStream sessions. *Control path.*

use super::server_settings;
use crate::session::Session;
use crate::session::jetstream::moment;
use crate::session::placement::COORDINATOR_SHARD;
use crate::shard::sessions::Sessions;
use std::sync::Arc;
use trunkline_coordinator::{Coordinator, Setup};
use trunkline_jetstream::api::ApiCounts;
use trunkline_jetstream::cluster::ToCoordinator;
use trunkline_jetstream::cluster::report::{AccountUsage, CatalogReport, DeadLetterSubjects};
use trunkline_jetstream::restored::Restored;
use trunkline_log::StreamDirectory;
use trunkline_wal::Replay;

impl crate::shard::Shard {
    /// Starts the coordinator with everything that startup recovered from the store. Call this on
    /// the first shard of a clustered server, instead of [`distribute_streams`] and
    /// [`Shard::inherit`]. `replay` lists the Raft members whose state was found or lost. The found
    /// ones must match the recovered state that was given to the WAL.
    ///
    /// [`distribute_streams`]: super::distribute_streams
    /// [`Shard::inherit`]: crate::shard::Shard::inherit
    pub fn start_coordinator(
        &mut self,
        recovered: Vec<(Arc<StreamDirectory>, Restored)>,
        replay: Replay,
    ) {
        let sessions = &mut self.sessions;
        assert_eq!(sessions.router.lanes.shard(), COORDINATOR_SHARD);
        let setup = sessions
            .cluster_setup()
            .expect("the server is in a JetStream cluster");
        let system = sessions
            .settings
            .system
            .expect("a clustered server has a system account");
        let seed = sessions.members.jetstream_accounts.secrets.next_u64();
        let id = sessions.add(|id, context| {
            let coordinator = Coordinator::new(setup, recovered, replay, seed, moment(context));
            Session::coordinator(id, system, coordinator, context)
        });
        sessions.members.jetstream_accounts.coordinator = Some(id);
        let watches = &mut sessions.router.interest.watches;
        watches.set_watched(system, true);
        watches.set_urgent(id.slot, true);
        sessions.enqueue(id);
    }
}

impl Sessions {
    fn cluster_setup(&self) -> Option<Setup> {
        let settings = &self.settings;
        let options = &self.settings.options;
        let jetstream = options.jetstream.as_ref()?;
        let cluster = options.cluster.as_ref()?;
        let gateways = options.gateway.iter().flat_map(|config| {
            let others = config
                .gateways
                .iter()
                .filter(|other| other.name != config.name);
            others.map(|other| (other.name.clone(), other.urls.len()))
        });
        Some(Setup {
            server: Arc::new(server_settings(settings)?),
            server_id: settings.info.server_id.clone(),
            cluster_name: cluster.name.clone().unwrap_or_default(),
            system_account: settings.accounts.name(settings.system?).to_owned(),
            tags: options.labels.tags().to_vec(),
            routes: cluster.routes.len(),
            routed: settings.info.topology.routed.clone(),
            gateways: gateways.collect(),
            unique_tag: jetstream.unique_tag.clone(),
            max_ha_assets: u64::try_from(jetstream.max_ha_assets).unwrap_or(0),
            peer_timeout: jetstream.peer_timeout,
            continues_without_majority: jetstream.continues_without_majority,
            auto_rebalance: jetstream.rebalances,
            rebalance_rate: jetstream.rebalance_rate,
            unreachable_timeout: jetstream.unreachable_timeout,
            capacity: [jetstream.memory_store_limit(), jetstream.file_store_limit()],
            shards: self.stream_shards(),
            is_leaving: self.status.is_lame_duck || self.members.jetstream_accounts.is_leaving,
        })
    }

    fn with_coordinator(
        &mut self,
        call: impl FnOnce(&mut Coordinator, &crate::session::role::Context<'_>),
    ) {
        let Some(id) = self.members.jetstream_accounts.coordinator else {
            return;
        };
        self.step(id, |session, context| {
            let Session::Coordinator(session) = session else {
                unreachable!("the coordinator keeps its slot");
            };
            call(session.coordinator_mut(), context);
            Ok(())
        });
        self.enqueue(id);
    }

    /// Notifies the coordinator, if it is on this shard, of new settings or of lame duck mode.
    pub(in crate::shard) fn update_coordinator(&mut self) {
        if self.members.jetstream_accounts.coordinator.is_some() {
            // Run the coordinator even if JetStream is now disabled, so that it suspends itself.
            let setup = self.cluster_setup();
            self.with_coordinator(|coordinator, _| {
                if let Some(setup) = setup {
                    coordinator.handle_setup(setup);
                }
            });
        }
    }

    pub(super) fn send_to_coordinator(&mut self, message: ToCoordinator) {
        self.with_coordinator(|coordinator, context| {
            coordinator.handle_host_message(message, moment(context))
        });
    }

    /// The coordinator's view of the cluster, if it is on this shard.
    pub(in crate::shard) fn catalog_report(&self) -> Option<CatalogReport> {
        Some(self.running_coordinator()?.report(self.now))
    }

    pub(in crate::shard) fn dead_letter_subjects(&self, from: &[u8]) -> Option<DeadLetterSubjects> {
        Some(self.running_coordinator()?.dead_letter_subjects(from))
    }

    pub(in crate::shard) fn usage_in_cluster(
        &self,
        account: &str,
        requests: ApiCounts,
    ) -> Option<AccountUsage> {
        Some(self.running_coordinator()?.account_usage(account, requests))
    }

    pub(super) fn running_coordinator(&self) -> Option<&Coordinator> {
        self.settings.options.jetstream.as_ref()?;
        match self
            .slots
            .get(self.members.jetstream_accounts.coordinator?)?
        {
            Session::Coordinator(session) => Some(session.coordinator()),
            _ => None,
        }
    }
}
