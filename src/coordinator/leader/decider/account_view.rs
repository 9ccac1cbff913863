//! Shows one account's streams in the meta group's state to the decider that a cluster shares with
//! a standalone server. *Control path.*

use crate::leader::round::RoundContext;
use crate::setup::Network;
use trunkline_api::config::{AccountLimits, Storage, StreamConfig};
use trunkline_api::errors::{self, ApiError};
use trunkline_api::patterns::Comparison;
use trunkline_jetstream::api::Kind;
use trunkline_jetstream::catalog::{CatalogView, Mode};
use trunkline_jetstream::cluster::Phase;

pub(super) struct AccountView<'a, 'r> {
    pub(super) account: &'a str,
    pub(super) round: &'a mut RoundContext<'r>,
    pub(super) network: &'a mut dyn Network,
}

impl AccountView<'_, '_> {
    /// The account's other streams that count against the same limits as `config`.
    fn other_streams(
        &self,
        config: &StreamConfig,
        limits: &AccountLimits,
    ) -> impl Iterator<Item = &StreamConfig> {
        self.round
            .catalog
            .account_streams(self.account)
            .map(|stream| &stream.config)
            .filter(|other| other.name != config.name)
            .filter(|other| !limits.is_tier || other.num_replicas == config.num_replicas)
    }
}

impl CatalogView for AccountView<'_, '_> {
    const MODE: Mode = Mode::Cluster;

    fn config(&self, name: &str) -> Option<&StreamConfig> {
        let stream = self.round.catalog.stream_by_name(self.account, name)?;
        Some(&stream.config)
    }

    fn listed(&self, _: Kind) -> impl Iterator<Item = &StreamConfig> {
        self.round
            .catalog
            .created_streams(self.account)
            .map(|stream| &stream.config)
    }

    fn count_other_streams(&self, config: &StreamConfig, limits: &AccountLimits) -> usize {
        self.other_streams(config, limits).count()
    }

    fn reserved_by_other_streams(&self, config: &StreamConfig, limits: &AccountLimits) -> u64 {
        self.other_streams(config, limits)
            .filter(|other| other.storage == config.storage)
            .map(|other| Mode::Cluster.charged_bytes(other, limits))
            .fold(0, u64::saturating_add)
    }

    fn unreserved(&self, _: Storage) -> u64 {
        // Placement checks the space on each server.
        u64::MAX
    }

    fn check_subjects_free(
        &mut self,
        config: &StreamConfig,
        comparison: Comparison<'_>,
    ) -> Result<(), ApiError> {
        let catalog = &mut *self.round.catalog;
        let existing = catalog.stream_by_name(self.account, &config.name);
        let own_subjects = existing.map(|stream| stream.subjects()).unwrap_or_default();
        catalog.check_subjects_free(self.account, &config.subjects, &own_subjects, comparison)
    }

    fn is_ready_for_update(&mut self, config: &StreamConfig) -> Result<bool, ApiError> {
        let round = &*self.round;
        let old = round
            .catalog
            .stream_by_name(self.account, &config.name)
            .ok_or(errors::STREAM_NOT_FOUND)?;
        if old.is_offline(&round.context.known_peers) {
            return Err(errors::STREAM_IS_OFFLINE);
        }

        let changes_servers = config.num_replicas != old.config.num_replicas
            || config.placement != old.config.placement;
        let can_change =
            round.has_leader(old, self.network) || changes_servers && round.is_partly_down(old);
        Ok(can_change && old.previous.is_none() && old.phase == Phase::Ready)
    }
}
