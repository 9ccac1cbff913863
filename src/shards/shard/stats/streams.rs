//! Lists the streams and consumers on a shard, a page at a time. *Control path, between the steps
//! of a turn.*

use super::{StatsPage, StatsView};
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{
    MONITOR_ACCOUNTS_PER_TURN, MONITOR_CONSUMERS_PER_TURN, MONITOR_ENTRIES_PER_STREAM,
    MONITOR_RECORDS_PER_TURN, MONITOR_STREAMS_PER_TURN,
};
use trunkline_jetstream::api::{ApiCounts, StreamInfo};
use trunkline_jetstream::config::Storage;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::host::{JetStreamAccount, StreamSummary, StreamTotals, Unhealthy};
use trunkline_stan::{Adapter, find_adapter};

/// The work of one page, in units of reading the counters of one account or stream.
const PAGE_COST_MAX: usize = MONITOR_ACCOUNTS_PER_TURN;
/// The cost of building a stream's info, in the same units.
const INFO_COST: usize = PAGE_COST_MAX / MONITOR_STREAMS_PER_TURN;

/// How much a list of streams contains. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamListing {
    /// Each account's request counts and health.
    Health,
    /// The sums over each account's streams.
    Sums,
    /// The infos of one account's streams.
    InfosOf(AccountId),
    /// The infos of all streams.
    Infos,
}

/// A cursor in a list of streams.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamCursor {
    pub account: AccountId,
    /// The last listed stream of this account, or empty.
    pub after: String,
}

impl StreamCursor {
    /// The name after which the streams of `account` are still to be listed.
    pub(super) fn after_in(&self, account: AccountId) -> &str {
        if account == self.account {
            &self.after
        } else {
            ""
        }
    }
}

/// Some streams of one account. If they span several pages, only the first has `requests` and
/// `unhealthy`.
#[derive(Clone, Debug, Default)]
pub struct AccountStreams {
    pub account: AccountId,
    /// A reload removed the account, or disabled its JetStream.
    pub is_unserved: bool,
    /// JetStream API requests since startup.
    pub requests: ApiCounts,
    /// Whether the account is still recovering its streams after a restart.
    pub is_restoring: bool,
    /// The first unhealthy streams, each with the reason. An empty name means all streams.
    pub unhealthy: Vec<(String, Unhealthy)>,
    pub sums: StreamSums,
    pub streams: Vec<StreamInfo>,
}

/// Sums over the streams that a list shows. Unlike [`StreamTotals`], they exclude streams that are
/// offline or still loading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamSums {
    pub streams: usize,
    pub consumers: usize,
    pub messages: u64,
    /// The bytes in memory streams, and in file streams.
    pub memory: u64,
    pub storage: u64,
    /// The `max_bytes` of memory streams, and of file streams.
    pub reserved_memory: u64,
    pub reserved_storage: u64,
}

impl StreamSums {
    pub fn add(&mut self, other: &StreamSums) {
        self.streams += other.streams;
        self.consumers += other.consumers;
        self.messages += other.messages;
        self.memory += other.memory;
        self.storage += other.storage;
        self.reserved_memory = self.reserved_memory.saturating_add(other.reserved_memory);
        self.reserved_storage = self.reserved_storage.saturating_add(other.reserved_storage);
    }

    fn add_stream(&mut self, stream: &StreamSummary<'_>) {
        self.streams += 1;
        self.consumers += stream.consumers;
        self.messages += stream.messages;

        let (used, reserved) = match stream.storage {
            Storage::Memory => (&mut self.memory, &mut self.reserved_memory),
            Storage::File => (&mut self.storage, &mut self.reserved_storage),
        };
        *used += stream.bytes;
        *reserved = reserved.saturating_add(u64::try_from(stream.max_bytes).unwrap_or(0));
    }
}

/// The streams of an account without JetStream, which no client can reach.
#[derive(Debug)]
pub struct UnservedStreams {
    pub account: String,
    pub count: u64,
    /// The lexicographically first stream name.
    pub first_name: String,
}

impl StatsView<'_> {
    /// Whether an account currently has JetStream. Its host alone does not show that, since it
    /// survives the account's removal.
    fn has_jetstream(&self, account: AccountId) -> bool {
        let account = self.common.settings.accounts.get(account);
        account.is_some_and(|account| account.jetstream.is_some())
    }

    pub(super) fn stream_totals(&self, from: AccountId) -> StatsPage {
        let mut totals = StreamTotals::default();
        let mut cost = 0;
        for (account, jetstream) in self.storage.accounts_from(from) {
            if cost >= PAGE_COST_MAX {
                let next = Some(account);
                return StatsPage::StreamTotals { totals, next };
            }
            cost += 1 + jetstream.replica_count();

            let mut account_totals = jetstream.totals();
            // An account that has lost JetStream is not counted, though its streams are.
            account_totals.accounts *= usize::from(self.has_jetstream(account));
            totals.add(&account_totals);
        }
        StatsPage::StreamTotals { totals, next: None }
    }

    pub(super) fn streams(&self, from: &StreamCursor, listing: StreamListing) -> StatsPage {
        let mut accounts = Vec::new();
        let mut cost = 0;
        for (account, jetstream) in self.storage.accounts_from(from.account) {
            let after = from.after_in(account);
            if cost >= PAGE_COST_MAX {
                let after = String::new();
                let next = Some(StreamCursor { account, after });
                return StatsPage::Streams { accounts, next };
            }
            cost += 1;

            // An account that has lost JetStream is listed only while it has streams.
            let is_unserved = !self.has_jetstream(account);
            if is_unserved && jetstream.streams_after(after).next().is_none() {
                continue;
            }

            let mut report = AccountStreams {
                account,
                is_unserved,
                is_restoring: jetstream.is_restoring(),
                ..AccountStreams::default()
            };
            if after.is_empty() {
                report.requests = jetstream.requests();
                let unhealthy = jetstream.unhealthy_streams().take(MONITOR_STREAMS_PER_TURN);
                report.unhealthy = unhealthy
                    .map(|(name, reason)| (name.to_owned(), reason))
                    .collect();
                cost += jetstream.replica_count() + report.unhealthy.len();
            }

            let next = self.add_streams(&mut report, jetstream, after, listing, &mut cost);
            accounts.push(report);
            if next.is_some() {
                return StatsPage::Streams { accounts, next };
            }
        }
        let next = None;
        StatsPage::Streams { accounts, next }
    }

    /// Adds an account's streams after `after` to its report. Returns a cursor if they fill the
    /// page.
    fn add_streams(
        &self,
        report: &mut AccountStreams,
        jetstream: &JetStreamAccount,
        after: &str,
        listing: StreamListing,
        cost: &mut usize,
    ) -> Option<StreamCursor> {
        let with_infos = match listing {
            StreamListing::Health => return None,
            StreamListing::Sums => false,
            StreamListing::InfosOf(account) => account == report.account,
            StreamListing::Infos => true,
        };

        let moment = self.moment(jetstream);
        for stream in jetstream.streams_after(after) {
            report.sums.add_stream(&stream);
            if with_infos && let Some(info) = jetstream.stream_info(stream.name, moment) {
                *cost += INFO_COST * page_weight(&info);
                report.streams.push(info);
            } else {
                *cost += 1;
            }

            if *cost >= PAGE_COST_MAX {
                return Some(StreamCursor {
                    account: report.account,
                    after: stream.name.to_owned(),
                });
            }
        }
        None
    }

    pub(super) fn unserved_streams(&self, after: &str) -> StatsPage {
        let settings = &self.common.settings;
        let waiting = self.storage.unhosted.after(after);
        let page: Vec<_> = waiting.take(MONITOR_ACCOUNTS_PER_TURN).collect();
        let next = page
            .get(MONITOR_ACCOUNTS_PER_TURN - 1)
            .map(|(account, _)| (*account).into());

        let mut accounts = Vec::new();
        for (account, streams) in page {
            // In operator mode, an account is only loaded when its first client connects.
            let may_load_later = settings.options.trust().is_some()
                && settings.accounts.find_by_name(account.as_bytes()).is_none();
            let with_files = streams.iter().filter(|stream| stream.has_files());
            let names = with_files.map(|stream| &stream.directory.stream);
            if !may_load_later && let Some(first) = names.clone().min() {
                accounts.push(UnservedStreams {
                    account: account.to_owned(),
                    count: names.count() as u64,
                    first_name: first.clone(),
                });
            }
        }
        StatsPage::UnservedStreams { accounts, next }
    }

    pub(super) fn stream(&self, account: AccountId, name: &str) -> StatsPage {
        let info = self
            .jetstream_of(account)
            .and_then(|jetstream| jetstream.stream_info(name, self.moment(jetstream)));
        StatsPage::Stream(info.map(Box::new))
    }

    pub(super) fn consumers(&self, account: AccountId, stream: &str, after: &str) -> StatsPage {
        let Some(jetstream) = self.jetstream_of(account) else {
            return StatsPage::Consumers(Vec::new());
        };

        let moment = self.moment(jetstream);
        let page = jetstream.consumers_after(stream, after, MONITOR_CONSUMERS_PER_TURN, moment);
        StatsPage::Consumers(page)
    }

    pub(super) fn all_consumers(&self, account: AccountId, stream: &str, after: &str) -> StatsPage {
        let mut consumers = Vec::new();
        let mut next = None;
        let Some(jetstream) = self.jetstream_of(account) else {
            return StatsPage::AllConsumers { consumers, next };
        };

        let moment = self.moment(jetstream);
        for (scanned, (name, has_consumers)) in jetstream.stream_names_from(stream).enumerate() {
            if scanned == MONITOR_RECORDS_PER_TURN {
                next = Some([name.into(), Box::default()]);
                break;
            }

            if has_consumers {
                let after = if name == stream { after } else { "" };
                let remaining = MONITOR_CONSUMERS_PER_TURN - consumers.len();
                consumers.extend(jetstream.consumers_after(name, after, remaining, moment));
            }
            if let Some(last) = consumers.get(MONITOR_CONSUMERS_PER_TURN - 1) {
                next = Some([name.into(), last.name.as_str().into()]);
                break;
            }
        }
        StatsPage::AllConsumers { consumers, next }
    }

    pub(super) fn in_flight(&self, account: AccountId, stream: &str, name: &str) -> StatsPage {
        let in_flight = self
            .jetstream_of(account)
            .and_then(|jetstream| jetstream.in_flight(stream, name, self.moment(jetstream)));
        StatsPage::InFlight(in_flight)
    }

    pub(super) fn stored_subjects(&self, account: AccountId, pairs: &[[String; 2]]) -> StatsPage {
        let jetstream = self.jetstream_of(account);
        let stored = pairs
            .iter()
            .take(MONITOR_STREAMS_PER_TURN)
            .map(|[stream, subject]| jetstream?.stored_subject(stream, subject));
        StatsPage::StoredSubjects(stored.collect())
    }

    pub(super) fn streaming_counts(&self, account: AccountId) -> StatsPage {
        let adapter = self.jetstream_of(account).and_then(find_adapter);
        StatsPage::StreamingCounts(adapter.map(Adapter::counts))
    }

    pub(super) fn streaming_clients(&self, account: AccountId, after: &str) -> StatsPage {
        let adapter = self.jetstream_of(account).and_then(find_adapter);
        let clients = adapter.map(|adapter| adapter.clients_after(after, MONITOR_RECORDS_PER_TURN));
        StatsPage::StreamingClients(clients.unwrap_or_default())
    }

    pub(super) fn jetstream_of(&self, account: AccountId) -> Option<&JetStreamAccount> {
        self.storage.account(account)
    }

    pub(super) fn moment(&self, jetstream: &JetStreamAccount) -> Moment {
        jetstream.time(self.common.status.wall, self.common.now)
    }
}

/// A stream's weight in a page. A stream whose configuration has long lists counts as several,
/// since it takes longer to copy.
fn page_weight(info: &StreamInfo) -> usize {
    let config = &info.config;
    1 + (config.metadata.len() + config.subjects.len() + config.sources.len())
        / MONITOR_ENTRIES_PER_STREAM
}
