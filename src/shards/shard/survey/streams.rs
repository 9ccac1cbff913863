//! Lists the streams and consumers on a shard, a page at a time. *Control path, between the steps
//! of a turn.*

use super::{Survey, SurveyPage};
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{
    SURVEYED_ACCOUNTS, SURVEYED_CONSUMERS, SURVEYED_ENTRIES, SURVEYED_RECORDS, SURVEYED_STREAMS,
};
use trunkline_jetstream::api::{ApiCounts, StreamInfo};
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::host::{JetStreamAccount, StreamTotals, Unhealthy};
use trunkline_stan::{Adapter, adapter_in};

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
    pub first: String,
}

impl Survey<'_> {
    /// Whether an account currently has JetStream. Its session alone does not show that, since it
    /// survives the account's removal.
    fn has_jetstream(&self, account: AccountId) -> bool {
        let account = self.sessions.settings.accounts.get(account);
        account.is_some_and(|it| it.jetstream.is_some())
    }

    pub(super) fn stream_totals(&self, from: AccountId) -> SurveyPage {
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let slots = &self.sessions.slots;
        let mut jetstream_accounts = jetstream_accounts.all_from(from, slots);
        let mut totals = StreamTotals::default();
        for (account, jetstream) in jetstream_accounts.by_ref().take(SURVEYED_ACCOUNTS) {
            let mut own = jetstream.totals();
            // An account that has lost JetStream is not counted, though its streams are.
            own.accounts *= usize::from(self.has_jetstream(account));
            totals.add(&own);
        }
        let next = jetstream_accounts.next().map(|(account, _)| account);
        SurveyPage::StreamTotals { totals, next }
    }

    /// Lists one page. An account without streams counts as one entry, which bounds the work per
    /// page.
    pub(super) fn streams(&self, from: &StreamCursor) -> SurveyPage {
        let mut room = SURVEYED_STREAMS;
        let mut accounts = Vec::new();
        let mut after = from.after.as_str();
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let slots = &self.sessions.slots;
        for (account, jetstream) in jetstream_accounts.all_from(from.account, slots) {
            if room == 0 {
                let after = String::new();
                let next = Some(StreamCursor { account, after });
                return SurveyPage::Streams { accounts, next };
            }
            let mut streams = Vec::new();
            for info in jetstream.streams_after(after, self.moment(jetstream)) {
                room = room.saturating_sub(room_for(&info));
                streams.push(info);
                if room == 0 {
                    break;
                }
            }
            // An account without streams counts as one entry.
            room -= usize::from(streams.is_empty());
            if streams.is_empty() && !self.has_jetstream(account) {
                after = "";
                continue;
            }
            let last = streams.last().filter(|_| room == 0);
            let next = last.map(|last| StreamCursor {
                account,
                after: last.config.name.clone(),
            });
            let unhealthy = jetstream.unhealthy_streams().take(SURVEYED_STREAMS);
            accounts.push(AccountStreams {
                account,
                is_unserved: !self.has_jetstream(account),
                requests: jetstream.requests(),
                is_restoring: jetstream.is_restoring(),
                unhealthy: unhealthy
                    .map(|(name, why)| (name.to_owned(), why))
                    .collect(),
                streams,
            });
            if next.is_some() {
                return SurveyPage::Streams { accounts, next };
            }
            after = "";
        }
        let next = None;
        SurveyPage::Streams { accounts, next }
    }

    pub(super) fn unserved_streams(&self, after: &str) -> SurveyPage {
        let settings = &self.sessions.settings;
        let waiting = self
            .sessions
            .members
            .jetstream_accounts
            .waiting_after(after);
        let page: Vec<_> = waiting.take(SURVEYED_ACCOUNTS).collect();
        let next = page.get(SURVEYED_ACCOUNTS - 1).map(|it| it.0.into());

        let mut accounts = Vec::new();
        for (account, streams) in page {
            // In operator mode, an account is only loaded when its first client connects.
            let may_come = settings.options.trust().is_some()
                && settings.accounts.named(account.as_bytes()).is_none();
            let streams = streams.iter().filter(|it| it.has_files());
            let names = streams.map(|it| &it.directory.stream);
            if let Some(first) = names.clone().min().filter(|_| !may_come) {
                accounts.push(UnservedStreams {
                    account: account.to_owned(),
                    count: names.count() as u64,
                    first: first.clone(),
                });
            }
        }
        SurveyPage::UnservedStreams { accounts, next }
    }

    pub(super) fn stream(&self, account: AccountId, name: &str) -> SurveyPage {
        let info = self
            .jetstream_of(account)
            .and_then(|jetstream| jetstream.stream_info(name, self.moment(jetstream)));
        SurveyPage::Stream(info.map(Box::new))
    }

    pub(super) fn consumers(&self, account: AccountId, stream: &str, after: &str) -> SurveyPage {
        let consumers = self
            .jetstream_of(account)
            .map_or_else(Vec::new, |jetstream| {
                jetstream.consumers_after(stream, after, SURVEYED_CONSUMERS, self.moment(jetstream))
            });
        SurveyPage::Consumers(consumers)
    }

    pub(super) fn all_consumers(
        &self,
        account: AccountId,
        stream: &str,
        after: &str,
    ) -> SurveyPage {
        let mut consumers = Vec::new();
        let mut next = None;
        let jetstream = self.jetstream_of(account);
        let streams = jetstream.into_iter().flat_map(|jetstream| {
            jetstream
                .stream_names_from(stream)
                .map(move |found| (jetstream, found))
        });
        for (passed, (jetstream, (name, has_consumers))) in streams.enumerate() {
            if passed == SURVEYED_RECORDS {
                next = Some([name.into(), Box::default()]);
                break;
            }
            if has_consumers {
                let after = if name == stream { after } else { "" };
                let room = SURVEYED_CONSUMERS - consumers.len();
                consumers.extend(jetstream.consumers_after(
                    name,
                    after,
                    room,
                    self.moment(jetstream),
                ));
            }
            if let Some(last) = consumers.get(SURVEYED_CONSUMERS - 1) {
                next = Some([name.into(), last.name.as_str().into()]);
                break;
            }
        }
        SurveyPage::AllConsumers { consumers, next }
    }

    pub(super) fn in_flight(&self, account: AccountId, stream: &str, name: &str) -> SurveyPage {
        let jetstream = self.jetstream_of(account);
        SurveyPage::InFlight(jetstream.and_then(|it| it.in_flight(stream, name, self.moment(it))))
    }

    pub(super) fn stored_subjects(&self, account: AccountId, of: &[[String; 2]]) -> SurveyPage {
        let jetstream = self.jetstream_of(account);
        let stored = |[stream, subject]: &[String; 2]| jetstream?.stored_subject(stream, subject);
        SurveyPage::StoredSubjects(of.iter().take(SURVEYED_STREAMS).map(stored).collect())
    }

    pub(super) fn streaming_counts(&self, account: AccountId) -> SurveyPage {
        let adapter = self.jetstream_of(account).and_then(adapter_in);
        SurveyPage::StreamingCounts(adapter.map(Adapter::counts))
    }

    pub(super) fn streaming_clients(&self, account: AccountId, after: &str) -> SurveyPage {
        let clients = |jetstream: &JetStreamAccount| {
            adapter_in(jetstream)
                .map_or_else(Vec::new, |it| it.clients_after(after, SURVEYED_RECORDS))
        };
        SurveyPage::StreamingClients(self.jetstream_of(account).map_or_else(Vec::new, clients))
    }

    pub(super) fn jetstream_of(&self, account: AccountId) -> Option<&JetStreamAccount> {
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let slots = &self.sessions.slots;
        jetstream_accounts.of(account, slots)
    }

    pub(super) fn moment(&self, of: &JetStreamAccount) -> Moment {
        of.time(self.sessions.status.wall, self.sessions.now)
    }
}

/// A stream's weight in a page. A stream whose configuration has long lists counts as several,
/// since it takes longer to copy.
fn room_for(info: &StreamInfo) -> usize {
    let config = &info.config;
    1 + (config.metadata.len() + config.subjects.len() + config.sources.len()) / SURVEYED_ENTRIES
}
