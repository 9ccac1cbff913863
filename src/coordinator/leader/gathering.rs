//! Builds responses that need stats from many streams: stream lists and account info. *Control
//! path.*
//!
//! Invariant: a `StatsQuery` keeps at most one response from each stream that it has queried.

use super::round::leader_subject;
use crate::catalog::Catalog;
use crate::context::Context;
use crate::setup::Network;
use crate::sums::{RECENT_MAX, clamped};
use crate::usage::Usage;
use serde::Serialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_api::config::{AccountLimits, Storage};
use trunkline_base::clock::Now;
use trunkline_base::fair_queue::is_within_share;
use trunkline_jetstream::api::{self, AccountInfo, AccountStats, Call, List, Page, Server, Tier};
use trunkline_jetstream::cluster::messages::{self, ClientRequest, StreamUsage, ToReplica};
use trunkline_jetstream::cluster::{Assignment, Phase, storage_index, subjects};

#[derive(Debug, Default)]
pub(crate) struct Gatherings {
    /// Keyed by the random number that identifies the query in messages.
    open: BTreeMap<u64, Gathering>,
}

/// A request that is waiting for responses from stream leaders.
#[derive(Debug, Default)]
pub(super) struct Gathering {
    asked: ClientRequest,
    /// `None` for an account info request.
    page: Option<Page>,
    streams: Vec<Arc<Assignment>>,
    /// The responses so far, by stream number. They contain a stream info only for a list request.
    infos: BTreeMap<u64, Option<Value>>,
    awaited: usize,
    until: Option<Now>,
}

#[derive(Debug, Default, Serialize)]
struct StreamList {
    #[serde(flatten)]
    list: List<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing: Vec<String>,
}

/// Time limits for a query. Clients wait 5 s. Account info waits less, because the heartbeats
/// already give an approximate usage.
const LIST_WITHIN: Duration = Duration::from_secs(2);
const ACCOUNT_WITHIN: Duration = Duration::from_millis(250);
/// Maximum number of concurrent queries. One account can use half of them.
const GATHERINGS_MAX: usize = 512;

impl Gathering {
    /// Creates a query for a page of a list or, if `page` is `None`, for account info.
    pub(super) fn new(page: Option<Page>, streams: Vec<Arc<Assignment>>) -> Box<Gathering> {
        Box::new(Gathering {
            page,
            streams,
            ..Gathering::default()
        })
    }

    /// For an account with many streams, restricts the query to those that changed most recently,
    /// as known to the meta leader or the client's server. The usage of the other streams is taken
    /// from the last heartbeats.
    pub(super) fn narrow(&mut self, request: &ClientRequest, catalog: &Catalog, usage: &Usage) {
        if self.page.is_some() || self.streams.len() <= RECENT_MAX {
            return;
        }
        let sums = usage.sums_of(&request.account);
        let recent = sums.into_iter().flat_map(|it| it.recent.iter().copied());
        let changed = request.changed_streams.iter();
        let changed = changed.filter_map(|name| catalog.named(&request.account, name));
        let numbers: BTreeSet<u64> = recent.chain(changed.map(|it| it.number)).collect();
        let known = numbers.iter().filter_map(|it| catalog.streams.get(it));
        let created = known.filter(|it| it.phase != Phase::Creating);
        self.streams = created.cloned().collect();
    }
}

impl Gatherings {
    pub(super) fn is_full_for(&self, account: &str) -> bool {
        let own = self.open.values().filter(|it| it.asked.account == account);
        !is_within_share(own.count() + 1, self.open.len() + 1, GATHERINGS_MAX)
    }

    /// Sends a query to each of its streams.
    pub(super) fn begin(
        &mut self,
        asked: ClientRequest,
        mut gathering: Gathering,
        context: &mut Context,
        network: &mut dyn Network,
    ) {
        let number = context.rng.next_u64();
        let with_info = gathering.page.is_some();
        let survey = messages::write(&ToReplica::Survey {
            number,
            from: context.known_peers.me,
            with_info,
        });
        for stream in &gathering.streams {
            let cluster = context.known_peers.cluster;
            // If a stream has no leader, any replica can describe it.
            let up = stream
                .active
                .iter()
                .find(|peer| with_info && stream.group > 0 && context.known_peers.is_up(**peer));
            let subject = leader_subject(stream, &context.known_peers, network)
                .or_else(|| up.map(|peer| subjects::replica(cluster, *peer, stream.number)));
            gathering.awaited += usize::from(subject.is_some());
            if let Some(subject) = subject {
                context.outbox.publish(subject, survey.clone());
            }
        }
        gathering.until = Some(context.time.now.after(if with_info {
            LIST_WITHIN
        } else {
            ACCOUNT_WITHIN
        }));
        gathering.asked = asked;
        self.open.insert(number, gathering);
    }

    pub(crate) fn handle_surveyed(
        &mut self,
        number: u64,
        figures: StreamUsage,
        info: Option<Value>,
        usage: &mut Usage,
    ) {
        let Some(gathering) = self.open.get_mut(&number) else {
            return;
        };
        let is_asked = gathering
            .streams
            .iter()
            .any(|it| it.number == figures.number);
        if is_asked
            && gathering.infos.insert(figures.number, info).is_none()
            && gathering.page.is_none()
        {
            usage.handle_surveyed(figures);
        }
        debug_assert!(gathering.infos.len() <= gathering.streams.len());
    }

    /// Responds to the requests that have all their stats, and to those that have timed out.
    pub(super) fn review(&mut self, usage: &Usage, context: &mut Context) {
        let now = context.time.now;
        let is_over = |it: &Gathering| {
            let is_late = |at| at <= now && (it.page.is_none() || context.is_overdue(at));
            it.infos.len() >= it.awaited || it.until.is_some_and(is_late)
        };
        let (over, open) = std::mem::take(&mut self.open)
            .into_iter()
            .partition(|(_, it)| is_over(it));
        self.open = open;
        for Gathering {
            asked,
            page,
            streams,
            mut infos,
            ..
        } in BTreeMap::into_values(over)
        {
            let kind = Call::of(asked.subject.as_bytes()).map_or("", |call| call.answer);
            let payload = match page {
                None => api::answer(
                    kind,
                    Ok(AccountInfo {
                        stats: account_stats(&asked, usage, &context.setup.server),
                    }),
                ),
                Some(page) => {
                    let mut shown = Vec::new();
                    let mut missing = Vec::new();
                    for stream in &streams {
                        match infos.remove(&stream.number).flatten() {
                            Some(info) => shown.push(info),
                            None => missing.push(stream.name().to_owned()),
                        }
                    }
                    // Clients paginate by the number of streams that they have received, so the
                    // total must exclude the missing ones.
                    let page = Page {
                        total: page.total - missing.len(),
                        ..page
                    };
                    api::answer(
                        kind,
                        Ok(StreamList {
                            list: List {
                                page,
                                streams: Some(shown),
                            },
                            missing,
                        }),
                    )
                }
            };
            context.answer(asked, payload, false);
        }
    }
}

/// Builds an account's statistics from the usage of its streams. An untiered limit counts the bytes
/// of every replica, and a tiered limit counts those of only one.
fn account_stats(asked: &ClientRequest, usage: &Usage, server: &Server) -> Option<AccountStats> {
    let limits = AccountLimits::from_numbers(&asked.limits)?;
    let empty = |limits| Tier {
        memory: 0,
        storage: 0,
        reserved_memory: 0,
        reserved_storage: 0,
        streams: 0,
        consumers: 0,
        limits,
    };
    let tiers = (1..=5)
        .filter(|_| limits.is_tier)
        .filter_map(|tier| Some((format!("R{tier}"), empty(limits.of_replicas(tier)?))));
    let mut tiers: BTreeMap<String, Tier> = tiers.collect();
    let mut whole = empty(if limits.is_tier {
        AccountLimits::ZERO
    } else {
        limits
    });
    let sums = usage.sums_of(&asked.account).map(|it| it.all);
    for (replicas, of_tier) in sums.into_iter().flatten().enumerate() {
        let [in_memory, in_files] =
            [Storage::Memory, Storage::File].map(|it| of_tier[storage_index(it)]);
        // Streams keep their tier when the account's JWT drops it.
        if limits.is_tier && of_tier.iter().any(|it| it.streams + it.consumers > 0) {
            let tier = tiers.entry(format!("R{replicas}"));
            tier.or_insert_with(|| empty(AccountLimits::ZERO));
        }
        for sum in tiers
            .get_mut(&format!("R{replicas}"))
            .into_iter()
            .chain([&mut whole])
        {
            let add = |sum: &mut u64, more: i128| *sum = sum.saturating_add(clamped(more));
            add(&mut sum.memory, in_memory.bytes * replicas as i128);
            add(&mut sum.storage, in_files.bytes * replicas as i128);
            add(&mut sum.reserved_memory, in_memory.reserved);
            add(&mut sum.reserved_storage, in_files.reserved);
            let count = |sum: i128| usize::try_from(sum).unwrap_or(usize::MAX);
            sum.streams += count(in_memory.streams + in_files.streams);
            sum.consumers = sum
                .consumers
                .saturating_add(count(in_memory.consumers + in_files.consumers));
        }
    }
    Some(AccountStats {
        whole,
        domain: server.domain.clone(),
        api: usage
            .requests
            .sum(&asked.account, asked.origin, asked.counts),
        tiers,
    })
}
