//! What a shard's thread uses of the other threads. *Start-up.*

use super::account_changes::AccountChanges;
use super::balance::Loads;
use super::directive::{LookupJob, Reports};
use super::doorbell::Doorbells;
use super::driver_choice::DriverChoice;
use super::idle::IdlePolicy;
use super::password_worker::PasswordWorkers;
use tokio::sync::mpsc::UnboundedSender;
use trunkline_base::ids::ClientNumber;
use trunkline_disk::workers::StoreWorkers;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_protocols::wire::listener::ListenerPolicies;
use trunkline_routing::links::LinkNews;

/// The same for all shards.
#[derive(Clone, Debug)]
pub struct Environment {
    pub bells: Doorbells,
    pub driver_choice: DriverChoice,
    pub reports: Reports,
    pub logger: Logger,
    pub passwords: PasswordWorkers,
    pub lookup_jobs: tokio::sync::mpsc::Sender<LookupJob>,
    /// To the membership of the cluster.
    pub link_news: UnboundedSender<(ClientNumber, LinkNews)>,
    /// With JetStream.
    pub store: Option<StoreWorkers>,
    pub clock: Clock,
    pub idle_policy: IdlePolicy,
    pub account_changes: AccountChanges,
    /// Carries the events of streams to the monitor.
    pub history: tokio::sync::mpsc::Sender<Box<trunkline_jetstream::history::Event>>,
    pub listener_policies: ListenerPolicies,
    /// With `placement: pack`.
    pub loads: Option<Loads>,
}
