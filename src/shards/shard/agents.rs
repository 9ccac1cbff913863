//! Connects this shard's MQTT clients with their agents (`session::client::mqtt`). *Hot path* of
//! QoS 1 and 2.
//!
//! An agent is the session that talks to an account's session stores on behalf of this shard's MQTT
//! clients. The uplink is the per-account state that the clients and their agent share.

use super::common::Common;
use super::connections::Connections;
use super::members::Member;
use crate::session::Session;
use crate::session::client::Client;
use crate::session::client::mqtt::uplink::Uplink;
use crate::session::role::{Context, Handled};
use crate::session::settings::AffectedSessions;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, ConnectionId, Slot};
use trunkline_mqtt::records::{AgentUpdate, ConnectionEvent, Record};

/// Runs a bounded amount of the pending work of the next uplink that is due.
pub(super) fn run_next_uplink(common: &mut Common, connections: &mut Connections) {
    let uplinks = &mut common.requests.uplinks;
    if let Some(account) = uplinks.due.pop_front()
        && uplinks.by_account.contains_key(&account)
    {
        let mut work = UplinkWork {
            common,
            connections,
            account,
        };
        work.run();
    }
}

/// One slice of the work of an account's uplink.
struct UplinkWork<'a> {
    common: &'a mut Common,
    connections: &'a mut Connections,
    account: AccountId,
}

impl UplinkWork<'_> {
    fn run(&mut self) {
        let account = self.account;
        let agent = self.uplink().agent.unwrap_or_else(|| {
            self.connections.add(self.common, |id, context| {
                Session::agent(id, account, context)
            })
        });

        // Each store gets at least one record through, so a busy one cannot starve the others.
        let mut has_more = false;
        for index in (0..).take(self.uplink().stores.len()) {
            has_more |= self.dispatch_store_events(index);
        }
        has_more |= self.renew_claims();
        has_more |= self.notify_conflicts();

        let uplink = self.uplink();
        uplink.agent = Some(agent);
        uplink.is_due = false;
        self.connections
            .notify(self.common, agent, |session, context| {
                if let Session::Agent(agent) = session {
                    agent.send(context);
                }
            });
        if has_more {
            self.common.requests.uplinks.schedule(account);
        }
    }

    fn uplink(&mut self) -> &mut Uplink {
        let uplinks = &mut self.common.requests.uplinks.by_account;
        uplinks
            .get_mut(&self.account)
            .expect("an uplink is only removed by its agent")
    }

    /// Dispatches the events of a session store to their connections, as far as the budget allows.
    /// Returns whether more may remain.
    fn dispatch_store_events(&mut self, index: u8) -> bool {
        let store = self.uplink().store(index);
        if !store.has_events {
            return false;
        }

        let mut input = store.channel.take_input();
        let mut has_more = false;
        while !has_more && let Some(record) = input.next_record() {
            self.dispatch_record(index, record);
            has_more = self.common.router.is_spent();
        }

        let store = self.uplink().store(index);
        store.channel.restore_input(input);
        store.has_events = has_more;
        has_more
    }

    /// Passes a store's record to its connection, or else to the uplink.
    fn dispatch_record(&mut self, index: u8, mut record: &[u8]) {
        let steps = cost::STORE_MESSAGE / 2 + record.len() / cost::COPIED_BYTES_PER_STEP;
        self.common.router.charge(steps);

        if let Some(event) = ConnectionEvent::read(&mut { record }) {
            self.step_client(connection_of_handle(event.handle()), |client, context| {
                let (device, user) = client.mqtt();
                device.handle_store_event(user, index, event, context)
            });
        } else {
            self.common.router.charge(record.len());
            if let Some(update) = AgentUpdate::read(&mut record) {
                self.uplink().handle_agent_update(index, update);
            }
        }
    }

    /// Lets some connections reclaim their sessions after the channel to a session store was
    /// replaced. Returns whether more remain.
    fn renew_claims(&mut self) -> bool {
        let Some(slot) = self.uplink().notify_cursor else {
            return false;
        };

        let account = self.account;
        let affected = AffectedSessions::Accounts(Arc::new(BTreeSet::from([account])));
        let from = Member { account, slot };
        let next = self.common.visit_members(&affected, from, |common, id| {
            let mut work = UplinkWork {
                common,
                connections: self.connections,
                account,
            };
            work.step_client(id, |client, context| {
                let (device, user) = client.mqtt();
                device.handle_uplink_change(user, context)
            });
            true
        });

        let next = next.filter(|next| next.account == account);
        self.uplink().notify_cursor = next.map(|next| next.slot);
        next.is_some()
    }

    /// Notifies some connections of other connections with the same client ID. Returns whether more
    /// may remain.
    fn notify_conflicts(&mut self) -> bool {
        while let Some((handle, other_rank)) = self.uplink().outage.conflicts.pop_front() {
            self.common.router.charge(cost::LOOKUP);
            self.step_client(connection_of_handle(handle), |client, context| {
                let (device, user) = client.mqtt();
                device.handle_conflict_notice(user, other_rank, context)
            });
            if self.common.router.is_spent() {
                return true;
            }
        }
        false
    }

    /// Runs a step of a connection, if it is still an MQTT client that uses this uplink.
    #[inline]
    fn step_client(
        &mut self,
        id: ConnectionId,
        step: impl FnOnce(&mut Client, &mut Context<'_>) -> Handled,
    ) {
        let account = self.account;
        self.connections
            .step(self.common, id, |session, context| match session {
                Session::Client(client) if client.uses_uplink(account) => step(client, context),
                _ => Ok(()),
            });
    }
}

/// Decodes the handle by which a session store refers to a connection. It is the inverse of
/// `mqtt::session_store::agent_handle`.
#[inline]
fn connection_of_handle(handle: u64) -> ConnectionId {
    ConnectionId {
        slot: Slot(u32::try_from(handle >> 32).unwrap_or(0)),
        generation: u32::try_from(handle & 0xffff_ffff).unwrap_or(0),
    }
}
