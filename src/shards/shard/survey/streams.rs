//! Lists the streams and consumers on a shard, a page at a time. *Control path, between the steps
//! of a turn.*

use super::{StatsPage, StatsView};
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{
    MONITOR_ACCOUNTS_PER_TURN, MONITOR_CONSUMERS_PER_TURN, MONITOR_ENTRIES_PER_STREAM,
    MONITOR_RECORDS_PER_TURN, MONITOR_STREAMS_PER_TURN,
};
use trunkline_jetstream::api::{ApiCounts, StreamInfo};
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::host::{JetStreamAccount, StreamTotals, Unhealthy};
use trunkline_stan::{Adapter, find_adapter};

/// A cursor in a list of streams.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamCursor {
    pub account: AccountId,
    /// The last listed stream of this account, or empty.
    pub after: String,
}

/// Some streams of one account.
#[derive(Debug)]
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
    pub streams: Vec<StreamInfo>,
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
    /// Whether an account currently has JetStream. Its session alone does not show that, since it
    /// survives the account's removal.
    fn has_jetstream(&self, account: AccountId) -> bool {
        let account = self.sessions.settings.accounts.get(account);
        account.is_some_and(|it| it.jetstream.is_some())
    }

    pub(super) fn stream_totals(&self, from: AccountId) -> StatsPage {
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let slots = &self.sessions.slots;
        let mut jetstream_accounts = jetstream_accounts.iter_from(from, slots);
        let mut totals = StreamTotals::default();
        for (account, jetstream) in jetstream_accounts.by_ref().take(MONITOR_ACCOUNTS_PER_TURN) {
            let mut account_totals = jetstream.totals();
            // An account that has lost JetStream is not counted, though its streams are.
            account_totals.accounts *= usize::from(self.has_jetstream(account));
            totals.add(&account_totals);
        }
        let next = jetstream_accounts.next().map(|(account, _)| account);
        StatsPage::StreamTotals { totals, next }
    }

    /// Lists one page. An account without streams counts as one entry, which bounds the work per
    /// page.
    pub(super) fn streams(&self, from: &StreamCursor) -> StatsPage {
        let mut remaining = MONITOR_STREAMS_PER_TURN;
        let mut accounts = Vec::new();
        let mut after = from.after.as_str();
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let slots = &self.sessions.slots;
        for (account, jetstream) in jetstream_accounts.iter_from(from.account, slots) {
            if remaining == 0 {
                let after = String::new();
                let next = Some(StreamCursor { account, after });
                return StatsPage::Streams { accounts, next };
            }
            let mut streams = Vec::new();
            for info in jetstream.streams_after(after, self.moment(jetstream)) {
                remaining = remaining.saturating_sub(page_weight(&info));
                streams.push(info);
                if remaining == 0 {
                    break;
                }
            }
            // An account without streams counts as one entry.
            remaining -= usize::from(streams.is_empty());
            if streams.is_empty() && !self.has_jetstream(account) {
                after = "";
                continue;
            }
            let last = streams.last().filter(|_| remaining == 0);
            let next = last.map(|last| StreamCursor {
                account,
                after: last.config.name.clone(),
            });
            let unhealthy = jetstream.unhealthy_streams().take(MONITOR_STREAMS_PER_TURN);
            accounts.push(AccountStreams {
                account,
                is_unserved: !self.has_jetstream(account),
                requests: jetstream.requests(),
                is_restoring: jetstream.is_restoring(),
                unhealthy: unhealthy
                    .map(|(name, reason)| (name.to_owned(), reason))
                    .collect(),
                streams,
            });
            if next.is_some() {
                return StatsPage::Streams { accounts, next };
            }
            after = "";
        }
        let next = None;
        StatsPage::Streams { accounts, next }
    }

    pub(super) fn unserved_streams(&self, after: &str) -> StatsPage {
        let settings = &self.sessions.settings;
        let waiting = self
            .sessions
            .members
            .jetstream_accounts
            .waiting_after(after);
        let page: Vec<_> = waiting.take(MONITOR_ACCOUNTS_PER_TURN).collect();
        let next = page
            .get(MONITOR_ACCOUNTS_PER_TURN - 1)
            .map(|it| it.0.into());

        let mut accounts = Vec::new();
        for (account, streams) in page {
            // In operator mode, an account is only loaded when its first client connects.
            let may_load_later = settings.options.trust().is_some()
                && settings.accounts.find_by_name(account.as_bytes()).is_none();
            let streams = streams.iter().filter(|it| it.has_files());
            let names = streams.map(|it| &it.directory.stream);
            if let Some(first) = names.clone().min().filter(|_| !may_load_later) {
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
        let consumers = self
            .jetstream_of(account)
            .map_or_else(Vec::new, |jetstream| {
                jetstream.consumers_after(
                    stream,
                    after,
                    MONITOR_CONSUMERS_PER_TURN,
                    self.moment(jetstream),
                )
            });
        StatsPage::Consumers(consumers)
    }

    pub(super) fn all_consumers(&self, account: AccountId, stream: &str, after: &str) -> StatsPage {
        let mut consumers = Vec::new();
        let mut next = None;
        let jetstream = self.jetstream_of(account);
        let streams = jetstream.into_iter().flat_map(|jetstream| {
            jetstream
                .stream_names_from(stream)
                .map(move |found| (jetstream, found))
        });
        for (scanned, (jetstream, (name, has_consumers))) in streams.enumerate() {
            if scanned == MONITOR_RECORDS_PER_TURN {
                next = Some([name.into(), Box::default()]);
                break;
            }
            if has_consumers {
                let after = if name == stream { after } else { "" };
                let remaining = MONITOR_CONSUMERS_PER_TURN - consumers.len();
                consumers.extend(jetstream.consumers_after(
                    name,
                    after,
                    remaining,
                    self.moment(jetstream),
                ));
            }
            if let Some(last) = consumers.get(MONITOR_CONSUMERS_PER_TURN - 1) {
                next = Some([name.into(), last.name.as_str().into()]);
                break;
            }
        }
        StatsPage::AllConsumers { consumers, next }
    }

    pub(super) fn in_flight(&self, account: AccountId, stream: &str, name: &str) -> StatsPage {
        let jetstream = self.jetstream_of(account);
        StatsPage::InFlight(jetstream.and_then(|it| it.in_flight(stream, name, self.moment(it))))
    }

    pub(super) fn stored_subjects(&self, account: AccountId, pairs: &[[String; 2]]) -> StatsPage {
        let jetstream = self.jetstream_of(account);
        let stored = |[stream, subject]: &[String; 2]| jetstream?.stored_subject(stream, subject);
        StatsPage::StoredSubjects(
            pairs
                .iter()
                .take(MONITOR_STREAMS_PER_TURN)
                .map(stored)
                .collect(),
        )
    }

    pub(super) fn streaming_counts(&self, account: AccountId) -> StatsPage {
        let adapter = self.jetstream_of(account).and_then(find_adapter);
        StatsPage::StreamingCounts(adapter.map(Adapter::counts))
    }

    pub(super) fn streaming_clients(&self, account: AccountId, after: &str) -> StatsPage {
        let clients = |jetstream: &JetStreamAccount| {
            find_adapter(jetstream).map_or_else(Vec::new, |it| {
                it.clients_after(after, MONITOR_RECORDS_PER_TURN)
            })
        };
        StatsPage::StreamingClients(self.jetstream_of(account).map_or_else(Vec::new, clients))
    }

    pub(super) fn jetstream_of(&self, account: AccountId) -> Option<&JetStreamAccount> {
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let slots = &self.sessions.slots;
        jetstream_accounts.get(account, slots)
    }

    pub(super) fn moment(&self, jetstream: &JetStreamAccount) -> Moment {
        jetstream.time(self.sessions.status.wall, self.sessions.now)
    }
}

/// A stream's weight in a page. A stream whose configuration has long lists counts as several,
/// since it takes longer to copy.
fn page_weight(info: &StreamInfo) -> usize {
    let config = &info.config;
    1 + (config.metadata.len() + config.subjects.len() + config.sources.len())
        / MONITOR_ENTRIES_PER_STREAM
}
