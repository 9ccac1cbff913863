//! Tracks an account's usage in a cluster, and how much of its limits remains. *Hot path.*
//!
//! A host (the part that runs the account's streams on one shard) counts the streams that it leads.
//! The server's coordinator reports the usage of all others. A *tier* is the set of streams with
//! the same replica count. An untiered limit counts every replica. A tier's limit counts one
//! replica of each stream in that tier.

use super::{ClusterContext, Replicas, StreamReplica};
use crate::api::ApiCounts;
use crate::cluster::messages::{BytesByTier, HostEvent, StreamUsage};
use crate::cluster::{TIER_MAX, storage_index, tier_of};
use crate::config::{AccountLimits, Storage, StreamConfig};
use crate::host::context::HostContext;
use crate::host::slot::{CountedUsage, StreamSlot, UsageShare};
use crate::host::table::StreamTable;
use crate::ids::StreamId;
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

#[derive(Debug, Default)]
pub(super) struct ClusterUsage {
    pub(super) remote_bytes: BytesByTier,
    local_bytes: BytesByTier,
    /// The streams whose usage has not been reported to the coordinator, and when to report it.
    unreported: BTreeSet<StreamId>,
    report_at: Option<MonoTime>,
    /// The API request counts that have been reported to the coordinator.
    reported_requests: ApiCounts,
}

/// How long changes in usage are batched before they are reported to the coordinator.
const REPORT_DELAY: Duration = Duration::from_millis(100);

impl ClusterUsage {
    /// Accounts for a stream that leaves for another host. Returns the usage of all of the
    /// account's streams.
    pub(super) fn move_out(&mut self, counted: &CountedUsage) -> BytesByTier {
        if let Some(share) = counted.share {
            self.local_bytes[share.tier][share.storage_index] -= share.bytes;
            let remote = &mut self.remote_bytes[share.tier][share.storage_index];
            *remote = remote.saturating_add(share.bytes);
        }
        std::array::from_fn(|tier| [0, 1].map(|storage| self.total_bytes(tier, storage)))
    }

    /// The bytes of one tier and storage type, on all hosts.
    #[inline]
    fn total_bytes(&self, tier: usize, storage: usize) -> u64 {
        self.remote_bytes[tier][storage].saturating_add(self.local_bytes[tier][storage])
    }

    /// Accounts for a stream that has arrived from another host. `total` is the account's usage as
    /// that host knew it.
    pub(super) fn move_in(
        &mut self,
        id: StreamId,
        counted: &mut CountedUsage,
        total: BytesByTier,
        now: MonoTime,
    ) {
        if let Some(share) = counted.share {
            self.local_bytes[share.tier][share.storage_index] += share.bytes;
            counted.is_reported = false;
            self.unreported.insert(id);
            self.report_at = Some(now);
        }
        self.remote_bytes = std::array::from_fn(|tier| {
            [0, 1]
                .map(|storage| total[tier][storage].saturating_sub(self.local_bytes[tier][storage]))
        });
    }

    /// Schedules a report to the coordinator if the host has counted more requests.
    #[inline]
    pub(super) fn record_requests(&mut self, counts: ApiCounts, now: MonoTime) {
        if counts != self.reported_requests {
            self.report_at
                .get_or_insert_with(|| now.after(REPORT_DELAY));
        }
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        self.report_at.unwrap_or(MonoTime::NEVER)
    }
}

impl ClusterContext {
    /// The bytes that the account's limits leave available for one replica of a stream.
    #[inline]
    pub(in crate::host) fn available_bytes(
        &self,
        limits: &AccountLimits,
        config: &StreamConfig,
    ) -> u64 {
        let max_of = |limits: &AccountLimits| match config.storage {
            Storage::Memory => limits.max_memory,
            Storage::File => limits.max_storage,
        };
        let max = if limits.is_tier {
            limits
                .for_replicas(config.num_replicas)
                .map_or(0, |tier| max_of(&tier))
        } else {
            max_of(limits)
        };
        let Some(max) = StreamConfig::limit(max) else {
            return u64::MAX;
        };

        let stream_tier = tier_of(config);
        let storage = storage_index(config.storage);
        let used = |tier| self.usage.total_bytes(tier, storage);
        if limits.is_tier {
            return max.saturating_sub(used(stream_tier));
        }
        let per_tier = (1..=TIER_MAX).map(|tier| used(tier).saturating_mul(tier as u64));
        max.saturating_sub(per_tier.fold(0, u64::saturating_add)) / stream_tier as u64
    }

    /// Recounts a stream's usage after it has done work.
    #[inline]
    pub(in crate::host) fn recount(&mut self, slot: &mut StreamSlot, now: MonoTime) {
        if let Some(open) = slot.as_open_mut()
            && let Some(claim) = &mut open.claim
            && claim.resize(open.stream.log().bytes(), false)
        {
            self.events.push_back(HostEvent::Resized);
        }

        // A host counts only the streams that it serves.
        let mut current = None;
        if slot.is_serving
            && let Some(open) = slot.as_open()
        {
            current = Some(UsageShare {
                tier: tier_of(open.stream.config()),
                storage_index: storage_index(open.stream.config().storage),
                bytes: open.stream.log().bytes(),
                consumers: open.stream.consumers().len(),
            });
        }
        let previous = std::mem::replace(&mut slot.counted_usage.share, current);
        if previous == current {
            return;
        }

        let id = slot.id;
        let usage = &mut self.usage;
        if let Some(old) = previous {
            usage.local_bytes[old.tier][old.storage_index] -= old.bytes;
        }
        let Some(new) = current else {
            slot.counted_usage.is_reported = false;
            return self.events.push_back(HostEvent::Resigned(id.0));
        };
        usage.local_bytes[new.tier][new.storage_index] += new.bytes;

        if previous.is_none() {
            // The coordinator has counted this stream as another host's. Until it sends a new
            // tally, these bytes would count twice, and messages within the limit would be
            // rejected.
            let remote = &mut usage.remote_bytes[new.tier][new.storage_index];
            *remote = remote.saturating_sub(new.bytes);
            usage.unreported.insert(id);
            usage.report_at = Some(now);
        } else if std::mem::take(&mut slot.counted_usage.is_reported) {
            usage.unreported.insert(id);
            usage
                .report_at
                .get_or_insert_with(|| now.after(REPORT_DELAY));
        }
    }
}

impl StreamReplica {
    pub(super) fn usage(&self, slot: &StreamSlot) -> StreamUsage {
        let open = slot.as_open();
        StreamUsage {
            number: slot.id.0,
            bytes: open.map_or(0, |open| open.stream.log().bytes()),
            memory: open.map_or([0; 2], |open| {
                [open.accounted.index_bytes, open.accounted.asset_bytes]
            }),
            consumers: slot.consumer_count(),
            in_lower_tiers: open.map_or([0; 4], |open| open.stream.consumers_in_lower_tiers()),
            lead: (self.assignment.group, self.leader_state.term),
        }
    }
}

impl Replicas {
    pub(super) fn report_usage(&mut self, streams: &mut StreamTable, context: &mut HostContext) {
        let now = context.responder.time.now;
        let usage = &mut context.cluster_mut().usage;
        if usage.report_at.take_if(|at| *at <= now).is_none() {
            return;
        }

        for id in std::mem::take(&mut usage.unreported) {
            if let Some(key) = streams.key_of(id).filter(|key| streams[*key].is_serving) {
                let usage = self[key].usage(&streams[key]);
                streams[key].counted_usage.is_reported = true;
                context.send_event(HostEvent::Usage(usage));
            }
        }

        let counts = context.responder.requests;
        let reported =
            std::mem::replace(&mut context.cluster_mut().usage.reported_requests, counts);
        if reported != counts {
            let delta = ApiCounts {
                total: counts.total - reported.total,
                errors: counts.errors - reported.errors,
                ..counts
            };
            let event = HostEvent::ApiCounts(context.responder.account.to_string(), delta);
            context.send_event(event);
        }
    }
}
