//! Builds responses that need stats from several hosts (each runs the account's streams on one
//! shard): stream lists and account info. Other requests proceed in the meantime. *Control path.*

use super::Frontend;
use crate::api::{ApiCounts, Page, StreamInfo};
use crate::config::API_LEVEL;
use crate::host::messages::{ForwardedRequest, HostStats, ToHost};
use crate::host::requests::parse_call;
use crate::ids::StreamId;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::ShardId;

/// A request that is waiting for the hosts' stats.
#[derive(Debug)]
pub(super) struct StatsQuery {
    request: ForwardedRequest,
    /// The page of a list request. `None` for an account info request.
    page: Option<Page>,
    /// Number of hosts that have not responded yet.
    pending_hosts: usize,
    totals: HostStats,
}

impl Frontend {
    pub(super) fn gather_list(&mut self, request: ForwardedRequest, page: Page, names: &[String]) {
        let mut hosts: BTreeMap<ShardId, Vec<StreamId>> = BTreeMap::new();
        for location in names.iter().map(|name| self.location_of(name)) {
            hosts.entry(location.host).or_default().push(location.id);
        }
        self.query_hosts(request, Some(page), hosts);
    }

    pub(super) fn gather_account_info(&mut self, request: ForwardedRequest) {
        let hosts = self.placement.hosts().map(|host| (host, Vec::new()));
        self.query_hosts(request, None, hosts.collect());
    }

    fn query_hosts(
        &mut self,
        request: ForwardedRequest,
        page: Option<Page>,
        hosts: BTreeMap<ShardId, Vec<StreamId>>,
    ) {
        let query = StatsQuery {
            request,
            page,
            pending_hosts: hosts.len(),
            totals: HostStats {
                requests: ApiCounts {
                    level: API_LEVEL,
                    ..self.responder.requests
                },
                ..HostStats::default()
            },
        };
        if hosts.is_empty() {
            return self.finish_query(query);
        }

        self.last_query_id += 1;
        let number = self.last_query_id;
        self.stats_queries.insert(number, query);
        for (host, streams) in hosts {
            let message = ToHost::GetStats { number, streams };
            self.outbox.push_back((host, message));
        }
    }

    pub(super) fn handle_host_stats(&mut self, query_id: u64, stats: HostStats) {
        let mut query = self
            .stats_queries
            .remove(&query_id)
            .expect("a host responds to each stats query once");

        let totals = &mut query.totals;
        totals.streams.extend(stats.streams);
        totals.usage.memory += stats.usage.memory;
        totals.usage.storage += stats.usage.storage;
        totals.usage.consumers += stats.usage.consumers;
        totals.requests.total += stats.requests.total;
        totals.requests.errors += stats.requests.errors;

        query.pending_hosts -= 1;
        if query.pending_hosts == 0 {
            self.finish_query(query);
        } else {
            self.stats_queries.insert(query_id, query);
        }
    }

    fn finish_query(&mut self, query: StatsQuery) {
        let request = query.request;
        let mut totals = query.totals;
        let subject = request.plain_subject(&self.responder);
        let call = parse_call(&subject);

        let catalog = &self.catalog;
        let server = &self.responder.server;
        let payload = match query.page {
            Some(page) => {
                let streams = &mut totals.streams;
                streams.sort_cold_by(|a, b| a.config.name.cmp(&b.config.name));
                let infos = totals.streams.into_iter().map(StreamInfo::for_client);
                catalog.list(&call, page, infos.collect())
            }
            None => catalog.account_info(&call, server, &totals.usage, &totals.requests),
        };
        self.respond(&request, &payload);
    }
}
