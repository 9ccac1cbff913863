//! Tracks an account's usage in a cluster, and how much of its limits remains. *Hot path.*
//!
//! A host (the part that runs the account's streams on one shard) counts the streams that it leads.
//! The server's coordinator reports the usage of all others. A *tier* is the set of streams with
//! the same replica count. An untiered limit counts every replica. A tier's limit counts one
//! replica of each stream in that tier.

use super::{ClusterContext, Replicas, StreamReplica};
use crate::api::ApiCounts;
use crate::cluster::messages::{BytesByTier, HostEvent, StreamUsage};
use crate::cluster::storage_index;
use crate::config::{AccountLimits, Storage, StreamConfig};
use crate::host::context::HostContext;
use crate::host::slot::{Counted, CountedUsage, StreamSlot};
use crate::host::table::StreamTable;
use crate::ids::StreamId;
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::clock::Now;

#[derive(Debug, Default)]
pub(super) struct Accounts {
    pub(super) elsewhere: BytesByTier,
    led: BytesByTier,
    /// The streams whose usage has not been reported to the coordinator, and when to report it.
    untold: BTreeSet<StreamId>,
    tell_at: Option<Now>,
    /// The API request counts that have been reported to the coordinator.
    told_requests: ApiCounts,
}

/// How long changes in usage are batched before they are reported to the coordinator.
const TELL_AFTER: Duration = Duration::from_millis(100);

impl Accounts {
    /// Accounts for a stream that leaves for another host. Returns the usage of all of the
    /// account's streams.
    pub(super) fn hand_over(&mut self, counted: &CountedUsage) -> BytesByTier {
        if let Some(Counted {
            tier, kind, bytes, ..
        }) = counted.part
        {
            self.led[tier][kind] -= bytes;
            self.elsewhere[tier][kind] = self.elsewhere[tier][kind].saturating_add(bytes);
        }
        std::array::from_fn(|tier| {
            [0, 1].map(|kind| self.elsewhere[tier][kind].saturating_add(self.led[tier][kind]))
        })
    }

    /// Accounts for a stream that has arrived from another host. `total` is the account's usage as
    /// that host knew it.
    pub(super) fn take_over(
        &mut self,
        id: StreamId,
        counted: &mut CountedUsage,
        all: BytesByTier,
        now: Now,
    ) {
        if let Some(part) = counted.part {
            self.led[part.tier][part.kind] += part.bytes;
            counted.is_told = false;
            self.untold.insert(id);
            self.tell_at = Some(now);
        }
        self.elsewhere = std::array::from_fn(|tier| {
            [0, 1].map(|kind| all[tier][kind].saturating_sub(self.led[tier][kind]))
        });
    }

    /// Schedules a report to the coordinator if the host has counted more requests.
    #[inline]
    pub(super) fn note_requests(&mut self, counts: ApiCounts, now: Now) {
        if counts != self.told_requests {
            self.tell_at.get_or_insert_with(|| now.after(TELL_AFTER));
        }
    }

    pub(super) fn next_time(&self) -> Now {
        self.tell_at.unwrap_or(Now::NEVER)
    }
}

fn tier_of(config: &StreamConfig) -> usize {
    usize::try_from(config.num_replicas)
        .unwrap_or(1)
        .clamp(1, 5)
}

impl ClusterContext {
    /// The bytes that the account's limits leave available for one replica of a stream.
    #[inline]
    pub(in crate::host) fn room(&self, limits: &AccountLimits, config: &StreamConfig) -> u64 {
        let max_of = |limits: &AccountLimits| match config.storage {
            Storage::Memory => limits.max_memory,
            Storage::File => limits.max_storage,
        };
        let max = if limits.is_tier {
            limits
                .of_replicas(config.num_replicas)
                .map_or(0, |tier| max_of(&tier))
        } else {
            max_of(limits)
        };
        let Some(max) = StreamConfig::limit(max) else {
            return u64::MAX;
        };
        let own = tier_of(config);
        let kind = storage_index(config.storage);
        let accounts = &self.accounts;
        let used =
            |tier: usize| accounts.elsewhere[tier][kind].saturating_add(accounts.led[tier][kind]);
        if limits.is_tier {
            return max.saturating_sub(used(own));
        }
        let all = (1..=5).map(|tier| used(tier).saturating_mul(tier as u64));
        max.saturating_sub(all.fold(0, u64::saturating_add)) / own as u64
    }
}

impl ClusterContext {
    /// Recounts a stream's usage after it has done work.
    #[inline]
    pub(in crate::host) fn recount(&mut self, slot: &mut StreamSlot, now: Now) {
        if let Some(open) = slot.as_open_mut()
            && let Some(claim) = &mut open.claim
            && claim.resize(open.stream.log().bytes(), false)
        {
            self.news.push_back(HostEvent::Resized);
        }
        let counted = slot
            .as_open()
            .filter(|_| slot.is_serving)
            .map(|open| Counted {
                tier: tier_of(open.stream.config()),
                kind: storage_index(open.stream.config().storage),
                bytes: open.stream.log().bytes(),
                consumers: open.stream.consumers().len(),
            });
        let before = std::mem::replace(&mut slot.counted.part, counted);
        if before == counted {
            return;
        }
        let id = slot.id;
        let accounts = &mut self.accounts;
        before.inspect(|old| accounts.led[old.tier][old.kind] -= old.bytes);
        counted.inspect(|new| accounts.led[new.tier][new.kind] += new.bytes);
        if counted.is_none() {
            slot.counted.is_told = false;
            self.news.push_back(HostEvent::Resigned(id.0));
        } else if before.is_none() {
            // The coordinator has counted this stream as another host's. Until it sends a new
            // tally, these bytes would count twice, and messages within the limit would be
            // rejected.
            if let Some(new) = counted {
                let others = &mut accounts.elsewhere[new.tier][new.kind];
                *others = others.saturating_sub(new.bytes);
            }
            accounts.untold.insert(id);
            accounts.tell_at = Some(now);
        } else if std::mem::take(&mut slot.counted.is_told) {
            accounts.untold.insert(id);
            accounts
                .tell_at
                .get_or_insert_with(|| now.after(TELL_AFTER));
        }
    }
}

impl StreamReplica {
    pub(super) fn usage(&self, slot: &StreamSlot) -> StreamUsage {
        let open = slot.as_open();
        StreamUsage {
            number: slot.id.0,
            bytes: open.map_or(0, |it| it.stream.log().bytes()),
            memory: open.map_or([0; 2], |it| [it.counted.in_index, it.counted.in_assets]),
            consumers: slot.consumers(),
            in_lower_tiers: open.map_or([0; 4], |it| it.stream.consumers_in_lower_tiers()),
            lead: (self.assignment.group, self.lead.term),
        }
    }
}

impl Replicas {
    pub(super) fn report_usage(&mut self, streams: &mut StreamTable, context: &mut HostContext) {
        let now = context.responder.time.now;
        let accounts = &mut context.cluster_mut().accounts;
        if accounts.tell_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        for id in std::mem::take(&mut accounts.untold) {
            if let Some(key) = streams.key_of(id).filter(|key| streams[*key].is_serving) {
                let figures = self[key].usage(&streams[key]);
                streams[key].counted.is_told = true;
                context
                    .cluster_mut()
                    .news
                    .push_back(HostEvent::Figures(figures));
            }
        }
        let counts = context.responder.requests;
        let told = std::mem::replace(&mut context.cluster_mut().accounts.told_requests, counts);
        if told != counts {
            let further = ApiCounts {
                total: counts.total - told.total,
                errors: counts.errors - told.errors,
                ..counts
            };
            let news = HostEvent::Requests(context.responder.account.to_string(), further);
            context.cluster_mut().news.push_back(news);
        }
    }
}
