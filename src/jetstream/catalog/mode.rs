//! The rules in which the [`Decider`](super::Decider) differs between a standalone server and a
//! cluster. Clients see each difference, as another error or as another one of several errors.
//! *Control path.*

use super::reservation;
use crate::config::{AccountLimits, StreamConfig};
use crate::errors::{self, ApiError};

/// Whose catalog a request is decided on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Standalone,
    Cluster,
}

/// Must equal `cluster::TIER_MAX`.
const REPLICAS_MAX: i64 = 5;

impl Mode {
    /// The replica count of a stream that is restored from a backup with `replicas`. A standalone
    /// server accepts a backup that was taken in a cluster.
    pub(super) fn restored_replicas(self, replicas: i64) -> i64 {
        match (self, replicas) {
            (Mode::Standalone, 2..=REPLICAS_MAX) => 1,
            _ => replicas,
        }
    }

    pub(super) fn check_replicas(self, config: &StreamConfig) -> Result<(), ApiError> {
        if self == Mode::Standalone && config.num_replicas > 1 {
            return Err(errors::STREAM_REPLICAS_NOT_SUPPORTED);
        }
        Ok(())
    }

    /// The limits that apply to a stream, out of the limits of its account. In a cluster, these are
    /// the limits of the stream's tier. A standalone server applies the top-level limits, but
    /// creates a stream only if the account has the single-replica tier.
    pub(super) fn limits_for(
        self,
        config: &StreamConfig,
        is_new: bool,
        account: &AccountLimits,
    ) -> Result<AccountLimits, ApiError> {
        let limits = match self {
            Mode::Standalone if is_new && account.for_replicas(1).is_none() => None,
            Mode::Standalone => Some(*account),
            Mode::Cluster => account.for_replicas(config.num_replicas.min(REPLICAS_MAX)),
        };
        limits.ok_or(errors::NO_LIMITS)
    }

    /// Whether an exceeded limit is reported for a new stream even if its configuration is invalid,
    /// or its name is in use.
    pub(super) fn checks_limits_first(self) -> bool {
        self == Mode::Standalone
    }

    /// Whether an update must fit `max_streams`. In a cluster, it may move the stream to another
    /// tier.
    pub(super) fn counts_streams_on_update(self) -> bool {
        self == Mode::Cluster
    }

    /// The bytes of a stream's reservation that count against `limits`. An untiered limit counts
    /// every replica, and a tiered limit counts only one.
    pub fn charged_bytes(self, config: &StreamConfig, limits: &AccountLimits) -> u64 {
        if self == Mode::Cluster && !limits.is_tier {
            reservation(config).saturating_mul(config.num_replicas.unsigned_abs())
        } else {
            reservation(config)
        }
    }

    /// The bytes that must fit `limits` for an update from `old` to `new`, or `None` if the update
    /// is allowed even in an account that is over its limit.
    pub(super) fn bytes_for_update(
        self,
        old: &StreamConfig,
        new: &StreamConfig,
        limits: &AccountLimits,
    ) -> Option<u64> {
        let old_bytes = self.charged_bytes(old, limits);
        let bytes = self.charged_bytes(new, limits);
        match self {
            Mode::Standalone => (bytes >= old_bytes).then_some(bytes),
            Mode::Cluster if new.num_replicas == old.num_replicas => {
                (bytes > old_bytes).then_some(bytes)
            }
            // A stream that changes its tier is new in that tier.
            Mode::Cluster if limits.is_tier => Some(bytes.max(1)),
            Mode::Cluster => Some(bytes),
        }
    }
}
