//! Data for the monitor about clients and subscriptions, which only the NATS Streaming adapter has.

use super::Adapter;
use super::subjects::ACK;
use std::ops::Bound;

/// Totals since the adapter started serving on this server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub clients: u64,
    /// Excludes offline durable subscriptions.
    pub subscriptions: u64,
    pub in_msgs: u64,
    pub in_bytes: u64,
    pub out_msgs: u64,
    pub out_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientReport {
    pub id: String,
    pub heartbeat_inbox: String,
    pub subscriptions: Vec<SubscriptionReport>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionReport {
    pub channel: String,
    pub consumer: String,
    pub inbox: String,
    pub ack_inbox: String,
    /// `durable` and `group` may each be empty.
    pub durable: String,
    pub group: String,
    pub max_in_flight: u32,
    /// In seconds.
    pub ack_wait: u32,
    /// The highest sequence that this adapter has sent to the subscription, or 0 if it has sent
    /// nothing.
    pub last_sent: u64,
    pub pending: u32,
}

impl Adapter {
    pub fn counts(&self) -> Counts {
        Counts {
            clients: self.clients.by_sequence.len() as u64,
            subscriptions: self.groups.member_count() as u64,
            ..self.counts
        }
    }

    /// The first `max` clients whose ids sort after `after`.
    pub fn clients_after(&self, after: &str, max: usize) -> Vec<ClientReport> {
        let remaining =
            (self.clients.by_id).range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let reports = remaining.take(max).map(|(id, sequence)| {
            let client = &self.clients.by_sequence[sequence];
            let members = client.members.iter();
            ClientReport {
                id: id.clone(),
                heartbeat_inbox: client.heartbeat_inbox.clone(),
                subscriptions: members.map(|id| self.subscription_report(*id)).collect(),
            }
        });
        reports.collect()
    }

    fn subscription_report(&self, id: u64) -> SubscriptionReport {
        let (group, member) = self.groups.member(id);
        let options = member.options.clone();
        SubscriptionReport {
            channel: options.channel,
            consumer: group.consumer.clone(),
            inbox: options.inbox,
            ack_inbox: self.subjects.inbox(ACK, id),
            durable: options.durable,
            group: options.group,
            max_in_flight: options.window,
            ack_wait: options.ack_wait,
            last_sent: member.last_sent,
            pending: member.pending,
        }
    }
}
