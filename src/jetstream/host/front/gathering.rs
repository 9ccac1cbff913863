//! Builds responses that need stats from several hosts (each runs the account's streams on one
//! shard): stream lists and account info. Other requests proceed in the meantime. *Control path.*

use super::Front;
use crate::api::{ApiCounts, Call, Page};
use crate::config::API_LEVEL;
use crate::host::messages::{Forwarded, HostStats, ToHost};
use crate::ids::StreamId;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::ShardId;

/// A request that is waiting for the hosts' stats.
#[derive(Debug)]
pub(super) struct Gathering {
    request: Forwarded,
    /// The page of a list request. `None` for an account info request.
    page: Option<Page>,
    /// Number of hosts that have not responded yet.
    awaited: usize,
    sum: HostStats,
}

impl Front {
    pub(super) fn gather_list(&mut self, request: Forwarded, page: Page, names: &[String]) {
        let mut hosts: BTreeMap<ShardId, Vec<StreamId>> = BTreeMap::new();
        for placed in names.iter().map(|name| self.placed(name)) {
            hosts.entry(placed.host).or_default().push(placed.id);
        }
        self.gather(request, Some(page), hosts);
    }

    pub(super) fn gather_account_info(&mut self, request: Forwarded) {
        let hosts = self.placement.hosts().map(|host| (host, Vec::new()));
        self.gather(request, None, hosts.collect());
    }

    fn gather(
        &mut self,
        request: Forwarded,
        page: Option<Page>,
        hosts: BTreeMap<ShardId, Vec<StreamId>>,
    ) {
        let gathering = Gathering {
            request,
            page,
            awaited: hosts.len(),
            sum: HostStats {
                requests: ApiCounts {
                    level: API_LEVEL,
                    ..self.responder.requests
                },
                ..HostStats::default()
            },
        };
        if hosts.is_empty() {
            return self.finish(gathering);
        }
        self.last_gathering += 1;
        let number = self.last_gathering;
        self.gatherings.insert(number, gathering);
        for (host, streams) in hosts {
            let message = ToHost::Survey { number, streams };
            self.outbox.push_back((host, message));
        }
    }

    pub(super) fn handle_host_stats(&mut self, number: u64, figures: HostStats) {
        let gathering = self.gatherings.remove(&number);
        let mut gathering = gathering.expect("a host responds to each stats query once");
        let sum = &mut gathering.sum;
        sum.streams.extend(figures.streams);
        sum.used.memory += figures.used.memory;
        sum.used.storage += figures.used.storage;
        sum.used.consumers += figures.used.consumers;
        sum.requests.total += figures.requests.total;
        sum.requests.errors += figures.requests.errors;
        gathering.awaited -= 1;
        match gathering.awaited {
            0 => self.finish(gathering),
            _ => _ = self.gatherings.insert(number, gathering),
        }
    }

    fn finish(&mut self, gathering: Gathering) {
        let Gathering {
            request,
            page,
            mut sum,
            ..
        } = gathering;
        let subject = request.message.get().subject;
        let subject = self.responder.without_domain(subject.as_bytes());
        let call = Call::of(&subject).expect("the frontend only keeps requests whose subject it has parsed");
        let catalog = &self.catalog;
        let server = &self.responder.server;
        let payload = match page {
            Some(page) => {
                let streams = &mut sum.streams;
                streams.sort_cold_by(|one, other| one.config.name.cmp(&other.config.name));
                let shown = sum
                    .streams
                    .into_iter()
                    .map(|it| it.for_client(server.is_strict));
                catalog.list(&call, page, shown.collect())
            }
            None => catalog.account_info(&call, server, &sum.used, &sum.requests),
        };
        self.answer(&request, &payload);
    }
}
