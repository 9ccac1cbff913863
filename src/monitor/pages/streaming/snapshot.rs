//! Assembles the channels, clients and subscriptions of NATS Streaming from streams, consumers and
//! the adapter (the part of the server that serves NATS Streaming clients).
//!
//! Only the server that runs the adapter knows which durables are in use, so the other servers in a
//! cluster show no subscriptions at all.
//!
//! - A durable is offline unless a NATS Streaming client has it open, even if a JetStream client
//!   reads from its consumer. An offline subscription has no inboxes, and an offline queue group
//!   also has no `client_id` or `max_inflight`.
//! - In a cluster, each server shows the channels of which it holds a replica. The server that runs
//!   the adapter has the `role` `Leader`.

use crate::context::MonitorContext;
use crate::query::Page;
use crate::reply::Rejection;
use crate::surveyor::{Adapter, Scan};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_configuration::config::streaming::Streaming;
use trunkline_jetstream::api::ConsumerInfo;
use trunkline_stan::mapping::{CLIENT_KEY, DURABLE_KEY, GROUP_KEY, channel_of, stream_name};
use trunkline_stan::report::{ClientReport, Counts, SubscriptionReport};

/// Maximum number of subscriptions on one page. Each takes about 500 bytes.
const MAX_SUBSCRIPTIONS: usize = 200_000;

#[derive(Debug)]
pub(in crate::pages) struct Snapshot<'a> {
    pub(super) options: &'a Streaming,
    scan: Scan<'a>,
    /// `None` until the account's JWT has been loaded.
    account: Option<AccountId>,
    adapter: Option<Adapter>,
}

#[derive(Debug, Serialize)]
pub(in crate::pages) struct Channel {
    pub name: String,
    pub msgs: u64,
    pub bytes: u64,
    first_seq: u64,
    pub last_seq: u64,
    subs_count: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subscriptions: Vec<Subscription>,
    #[serde(skip)]
    stream: Stream,
}

#[derive(Debug)]
struct Stream {
    shard: ShardId,
    pub account: AccountId,
    pub name: String,
    pub consumers: usize,
}

#[derive(Debug, Serialize)]
pub(super) struct Client {
    id: String,
    hb_inbox: String,
    subs_count: usize,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    subscriptions: BTreeMap<String, Vec<Subscription>>,
}

#[derive(Debug, Default, Serialize)]
pub(in crate::pages) struct Subscription {
    pub client_id: String,
    pub inbox: String,
    ack_inbox: String,
    /// Empty for a queue subscription, where the durable name is part of `queue_name`.
    #[serde(skip_serializing_if = "String::is_empty")]
    durable_name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    queue_name: String,
    pub is_durable: bool,
    pub is_offline: bool,
    pub max_inflight: u64,
    ack_wait: u64,
    pub last_sent: u64,
    pub pending_count: u64,
    is_stalled: bool,
    #[serde(skip)]
    consumer: String,
}

/// The subscriptions that clients have on one channel.
#[derive(Debug, Default)]
struct ChannelSubscriptions {
    count: usize,
    consumers_in_use: BTreeSet<String>,
    subscriptions: Vec<Subscription>,
}

impl<'a> Snapshot<'a> {
    /// Starts a scan of the shards. Other pages that need a scan wait until the `Snapshot` is
    /// dropped.
    pub(in crate::pages) async fn start(
        context: &'a MonitorContext,
        options: &'a Streaming,
    ) -> Result<Snapshot<'a>, Rejection> {
        let scan = context.collector.scan().await?;
        let account = context.account_named(&options.account).map(|(id, _)| id);
        let adapter = match account {
            Some(account) => scan.adapter(account).await?,
            None => None,
        };
        Ok(Snapshot {
            options,
            scan,
            account,
            adapter,
        })
    }

    /// Whether the adapter runs on this server.
    pub(in crate::pages) fn is_active(&self) -> bool {
        self.adapter.is_some()
    }

    pub(super) fn counts(&self) -> Counts {
        self.adapter
            .map(|adapter| adapter.counts)
            .unwrap_or_default()
    }

    /// All channels, sorted by name, without their subscriptions.
    pub(in crate::pages) async fn channels(&self) -> Result<Vec<Channel>, Rejection> {
        let mut accounts = self.scan.streams().await?;
        let Some((account, account_streams)) =
            self.account.and_then(|id| accounts.remove_entry(&id))
        else {
            return Ok(Vec::new());
        };

        let channels = account_streams.streams.iter().filter_map(|info| {
            Some(Channel {
                name: channel_of(&info.config)?.to_owned(),
                msgs: info.state.messages,
                bytes: info.state.bytes,
                first_seq: info.state.first_seq,
                last_seq: info.state.last_seq,
                subs_count: 0,
                subscriptions: Vec::new(),
                stream: Stream {
                    shard: *account_streams.shards.get(&info.config.name)?,
                    account,
                    name: info.config.name.clone(),
                    consumers: info.state.consumer_count,
                },
            })
        });
        let mut channels: Vec<Channel> = channels.collect();

        // A copy of a channel's stream has the same metadata, so prefer the original.
        let is_copy = |channel: &Channel| channel.stream.name != stream_name(&channel.name);
        channels.sort_cold_by(|a, b| {
            let by_name = a.name.cmp(&b.name);
            by_name.then_with(|| is_copy(a).cmp(&is_copy(b)))
        });
        channels.dedup_by(|a, b| a.name == b.name);
        Ok(channels)
    }

    pub(super) async fn offline_durables(&self, channels: &[Channel]) -> Result<u64, Rejection> {
        let members = self.subscriptions_by_channel(channels, 0).await?;
        let mut count = 0;
        for (channel, members) in channels.iter().zip(members) {
            count += self.count_offline(channel, &members).await? as u64;
        }
        Ok(count)
    }

    pub(super) async fn count_subscriptions(
        &self,
        channels: &mut [Channel],
    ) -> Result<(), Rejection> {
        let members = self.subscriptions_by_channel(channels, 0).await?;
        for (channel, members) in channels.iter_mut().zip(members) {
            channel.subs_count = members.count + self.count_offline(channel, &members).await?;
        }
        Ok(())
    }

    pub(super) async fn list_all_subscriptions(
        &self,
        channels: &mut [Channel],
    ) -> Result<(), Rejection> {
        self.list_subscriptions(channels, MAX_SUBSCRIPTIONS + 1)
            .await?;
        check_subscription_count(channels.iter().map(|entry| entry.subscriptions.len()).sum())
    }

    /// Fills in the channels' subscriptions, up to `max` in total. Offline durables come last.
    pub(in crate::pages) async fn list_subscriptions(
        &self,
        channels: &mut [Channel],
        max: usize,
    ) -> Result<(), Rejection> {
        let members = self.subscriptions_by_channel(channels, max).await?;
        let online: usize = members.iter().map(|entry| entry.subscriptions.len()).sum();
        let mut remaining = max - online;

        for (channel, members) in channels.iter_mut().zip(members) {
            let mut listed = members.subscriptions;
            if remaining > 0 || !listed.is_empty() {
                let consumers = self.consumers(channel).await?;
                let online = listed.len();
                for subscription in &mut listed {
                    subscription.fill_last_sent(&consumers);
                }

                let offline = unused_durables(&consumers, &members.consumers_in_use);
                listed.extend(offline.take(remaining).map(Subscription::offline));
                remaining -= listed.len() - online;
            }
            channel.subs_count = listed.len();
            channel.subscriptions = listed;
        }
        Ok(())
    }

    pub(super) async fn clients(
        &self,
        page: Page,
        with_subscriptions: bool,
    ) -> Result<Vec<Client>, Rejection> {
        self.clients_after("", page, with_subscriptions).await
    }

    pub(super) async fn client(
        &self,
        id: &str,
        with_subscriptions: bool,
    ) -> Result<Option<Client>, Rejection> {
        let first = Page {
            offset: 0,
            limit: 1,
        };
        // Clients can only be listed after a key, so start just before `id`.
        let after = preceding_key(id);
        let next = self
            .clients_after(&after, first, with_subscriptions)
            .await?;
        Ok(next.into_iter().find(|client| client.id == id))
    }

    async fn clients_after(
        &self,
        after: &str,
        page: Page,
        with_subscriptions: bool,
    ) -> Result<Vec<Client>, Rejection> {
        let Some(adapter) = &self.adapter else {
            return Ok(Vec::new());
        };

        let mut clients = Vec::new();
        let mut skipped = 0;
        let mut listed = 0;
        let visit = |report: ClientReport| {
            if skipped < page.offset {
                skipped += 1;
                return ControlFlow::Continue(());
            }
            listed += report.subscriptions.len() * usize::from(with_subscriptions);
            clients.push(Client::new(report, with_subscriptions));
            if clients.len() < page.limit && listed <= MAX_SUBSCRIPTIONS {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        self.scan.visit_clients(adapter, after, visit).await?;
        check_subscription_count(listed)?;
        self.fill_last_sent(&mut clients).await?;
        Ok(clients)
    }

    /// For subscriptions that have had no delivery yet, takes `last_sent` from their consumers.
    async fn fill_last_sent(&self, clients: &mut [Client]) -> Result<(), Rejection> {
        let mut undelivered: BTreeMap<&str, Vec<&mut Subscription>> = BTreeMap::new();
        for (channel, subscriptions) in clients
            .iter_mut()
            .flat_map(|client| &mut client.subscriptions)
        {
            for subscription in subscriptions {
                if subscription.last_sent == 0 {
                    undelivered.entry(channel).or_default().push(subscription);
                }
            }
        }

        if undelivered.is_empty() {
            return Ok(());
        }
        for channel in self.channels().await? {
            if let Some(subscriptions) = undelivered.remove(&*channel.name) {
                let consumers = self.consumers(&channel).await?;
                for subscription in subscriptions {
                    subscription.fill_last_sent(&consumers);
                }
            }
        }
        Ok(())
    }

    /// The online subscriptions of each channel in the sorted `channels`, listing up to `max` in
    /// total. Empty if the adapter does not run here.
    async fn subscriptions_by_channel(
        &self,
        channels: &[Channel],
        max: usize,
    ) -> Result<Vec<ChannelSubscriptions>, Rejection> {
        let Some(adapter) = &self.adapter else {
            return Ok(Vec::new());
        };

        let mut all: Vec<ChannelSubscriptions> = channels
            .iter()
            .map(|_| ChannelSubscriptions::default())
            .collect();
        let mut remaining = max;
        let visit = |client: ClientReport| {
            for report in client.subscriptions {
                let Ok(index) = channels.binary_search_by(|entry| entry.name.cmp(&report.channel))
                else {
                    continue;
                };

                let members = &mut all[index];
                members.count += 1;
                members.consumers_in_use.insert(report.consumer.clone());
                if remaining > 0 {
                    remaining -= 1;
                    let subscription = Subscription::from_report(&client.id, report);
                    members.subscriptions.push(subscription);
                }
            }
            ControlFlow::Continue(())
        };

        if adapter.counts.subscriptions > 0 && !channels.is_empty() {
            self.scan.visit_clients(adapter, "", visit).await?;
        }
        Ok(all)
    }

    async fn count_offline(
        &self,
        channel: &Channel,
        members: &ChannelSubscriptions,
    ) -> Result<usize, Rejection> {
        if channel.stream.consumers <= members.consumers_in_use.len() {
            return Ok(0);
        }
        let consumers = self.consumers(channel).await?;
        Ok(unused_durables(&consumers, &members.consumers_in_use).count())
    }

    /// The channel's consumers, sorted by name.
    async fn consumers(&self, channel: &Channel) -> Result<Vec<ConsumerInfo>, Rejection> {
        let stream = &channel.stream;
        if stream.consumers == 0 {
            return Ok(Vec::new());
        }
        self.scan
            .consumers(stream.shard, stream.account, &stream.name)
            .await
    }
}

fn unused_durables<'a>(
    consumers: &'a [ConsumerInfo],
    in_use: &BTreeSet<String>,
) -> impl Iterator<Item = &'a ConsumerInfo> {
    let is_durable = |consumer: &&ConsumerInfo| consumer.config.metadata.contains_key(DURABLE_KEY);
    let durables = consumers.iter().filter(is_durable);
    durables.filter(|consumer| !in_use.contains(&consumer.name))
}

fn check_subscription_count(subscriptions: usize) -> Result<(), Rejection> {
    if subscriptions > MAX_SUBSCRIPTIONS {
        return Err(Rejection::Unavailable(format!(
            "more than {MAX_SUBSCRIPTIONS} subscriptions for one page: use limit to request fewer"
        )));
    }
    Ok(())
}

/// A string that sorts just before `id`, with no possible client ID in between.
fn preceding_key(id: &str) -> String {
    let mut text = id.to_owned();
    let last = text.pop().map(u32::from);
    if let Some(lower) = last.and_then(|last| char::from_u32(last.checked_sub(1)?)) {
        text.extend([lower, char::MAX]);
    }
    text
}

impl Client {
    fn new(report: ClientReport, with_subscriptions: bool) -> Client {
        let subs_count = report.subscriptions.len();
        let mut subscriptions: BTreeMap<String, Vec<Subscription>> = BTreeMap::new();
        if with_subscriptions {
            for subscription in report.subscriptions {
                let of_channel = subscriptions
                    .entry(subscription.channel.clone())
                    .or_default();
                of_channel.push(Subscription::from_report(&report.id, subscription));
            }
        }

        Client {
            id: report.id,
            hb_inbox: report.heartbeat_inbox,
            subs_count,
            subscriptions,
        }
    }
}

impl Subscription {
    fn with_names(client: &str, durable: &str, group: &str) -> Subscription {
        let (durable_name, queue_name) = match (durable, group) {
            ("", _) | (_, "") => (durable.to_owned(), group.to_owned()),
            _ => (String::new(), format!("{durable}:{group}")),
        };
        Subscription {
            client_id: client.to_owned(),
            durable_name,
            queue_name,
            is_durable: !durable.is_empty(),
            ..Subscription::default()
        }
    }

    /// The durable name and the group, as the client gave them.
    pub(in crate::pages) fn durable_and_group(&self) -> (&str, &str) {
        match self.queue_name.split_once(':') {
            Some(parts) if self.is_durable => parts,
            _ => (&self.durable_name, &self.queue_name),
        }
    }

    fn from_report(client: &str, report: SubscriptionReport) -> Subscription {
        Subscription {
            inbox: report.inbox,
            ack_inbox: report.ack_inbox,
            max_inflight: report.max_in_flight.into(),
            ack_wait: report.ack_wait.into(),
            last_sent: report.last_sent,
            pending_count: report.pending.into(),
            is_stalled: report.pending >= report.max_in_flight,
            consumer: report.consumer,
            ..Subscription::with_names(client, &report.durable, &report.group)
        }
    }

    fn offline(consumer: &ConsumerInfo) -> Subscription {
        let config = &consumer.config;
        let text = |key| config.metadata.get(key).map_or("", String::as_str);
        Subscription {
            is_offline: true,
            max_inflight: u64::try_from(config.max_ack_pending).unwrap_or(0),
            ack_wait: u64::try_from(config.ack_wait.0 / 1_000_000_000).unwrap_or(0),
            last_sent: consumer.last_delivered(),
            pending_count: consumer.num_ack_pending as u64,
            ..Subscription::with_names(text(CLIENT_KEY), text(DURABLE_KEY), text(GROUP_KEY))
        }
    }

    /// If the subscription has had no delivery yet, takes `last_sent` from its consumer.
    fn fill_last_sent(&mut self, consumers: &[ConsumerInfo]) {
        let found = consumers.binary_search_by(|entry| entry.name.cmp(&self.consumer));
        if let (0, Ok(index)) = (self.last_sent, found) {
            self.last_sent = consumers[index].last_delivered();
        }
    }
}
