//! Connects this shard's MQTT clients with their agents (`session::client::mqtt`). *Hot path* of
//! QoS 1 and 2.
//! An agent is the session that talks to an account's session stores on behalf of this shard's MQTT
//! clients. The uplink is the per-account state that the clients and their agent share.

use super::sessions::Sessions;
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

/// Decodes the handle by which a session store refers to a connection.
#[inline]
fn connection_of_handle(handle: u64) -> ConnectionId {
    let [slot, generation] =
        [handle >> 32, handle & 0xffff_ffff].map(|it| it.try_into().unwrap_or(0));
    ConnectionId {
        slot: Slot(slot),
        generation,
    }
}

impl Sessions {
    /// Runs a bounded amount of the pending work of the next uplink that is due.
    pub(super) fn run_uplink(&mut self) {
        let Some(account) = self.requests.uplinks.due.pop_front() else {
            return;
        };
        let Some(existing) = self.uplink(account).map(|uplink| uplink.agent) else {
            return;
        };
        let agent = existing
            .unwrap_or_else(|| self.add(|id, context| Session::agent(id, account, context)));
        // `|` does not short-circuit, so all three make progress.
        let has_more = !self.dispatch_store_events(account)
            | self.renew_claims(account)
            | self.notify_conflicts(account);
        let uplink = self
            .uplink(account)
            .expect("an uplink is only removed by its agent");
        uplink.agent = Some(agent);
        uplink.is_due = false;
        self.step(agent, |session, context| {
            if let Session::Agent(agent) = session {
                agent.send(context);
            }
            Ok(())
        });
        if has_more {
            self.requests.uplinks.schedule(account);
        }
    }

    fn uplink(&mut self, account: AccountId) -> Option<&mut Uplink> {
        self.requests.uplinks.by_account.get_mut(&account)
    }

    /// Dispatches the events of all session stores to their connections, as far as the budget
    /// allows. Returns whether all were dispatched.
    fn dispatch_store_events(&mut self, account: AccountId) -> bool {
        let count = self.uplink(account).map_or(0, |uplink| uplink.stores.len());
        // Each store gets at least one record through, so a busy one cannot starve the others.
        let indexes = (0..).take(count);
        indexes
            .filter(|index| !self.dispatch_events_of_store(account, *index))
            .count()
            == 0
    }

    fn dispatch_events_of_store(&mut self, account: AccountId, index: u8) -> bool {
        let store = self.uplink(account).map(|uplink| uplink.store(index));
        let Some(store) = store.filter(|store| store.has_events) else {
            return true;
        };
        let mut input = store.channel.take_input();
        let mut is_drained = true;
        while let Some(mut bytes) = input.next_record() {
            self.router
                .charge(cost::STORE_MESSAGE / 2 + bytes.len() / cost::COPIED_BYTES_PER_STEP);
            if let Some(event) = ConnectionEvent::read(&mut { bytes }) {
                self.step_mqtt_client(
                    account,
                    connection_of_handle(event.handle()),
                    |client, context| {
                        let (device, user) = client.mqtt();
                        device.handle_store_event(user, index, event, context)
                    },
                );
            } else {
                self.router.charge(bytes.len());
                if let Some(update) = AgentUpdate::read(&mut bytes) {
                    let uplink = self
                        .uplink(account)
                        .expect("an uplink is only removed by its agent");
                    uplink.handle_agent_update(index, update);
                }
            }
            if self.router.is_spent() {
                is_drained = false;
                break;
            }
        }
        let uplink = self
            .uplink(account)
            .expect("an uplink is only removed by its agent");
        let store = uplink.store(index);
        store.channel.restore_input(input);
        store.has_events = !is_drained;
        is_drained
    }

    /// Notifies some connections of other connections with the same client ID. Returns whether more
    /// remain.
    fn notify_conflicts(&mut self, account: AccountId) -> bool {
        while let Some((handle, other_rank)) =
            (self.uplink(account)).and_then(|uplink| uplink.outage.conflicts.pop_front())
        {
            self.router.charge(cost::LOOKUP);
            self.step_mqtt_client(account, connection_of_handle(handle), |client, context| {
                let (device, user) = client.mqtt();
                device.handle_conflict_notice(user, other_rank, context)
            });
            if self.router.is_spent() {
                return true;
            }
        }
        false
    }

    /// Runs `f` on a connection, if it is still an MQTT client that uses this account's uplink.
    #[inline]
    fn step_mqtt_client(
        &mut self,
        account: AccountId,
        id: ConnectionId,
        f: impl FnOnce(&mut Client, &mut Context<'_>) -> Handled,
    ) {
        self.step(id, |session, context| match session {
            Session::Client(client) if client.uses_uplink(account) => f(client, context),
            _ => Ok(()),
        });
    }

    /// Lets some connections reclaim their sessions after the channel to a session store was
    /// replaced. Returns whether more remain.
    fn renew_claims(&mut self, account: AccountId) -> bool {
        let Some(from) = self.uplink(account).and_then(|uplink| uplink.notify_cursor) else {
            return false;
        };
        let affected = AffectedSessions::Accounts(Arc::new(BTreeSet::from([account])));
        let next = self.visit_members(&affected, (account, from), |sessions, id| {
            sessions.step_mqtt_client(account, id, |client, context| {
                let (device, user) = client.mqtt();
                device.handle_uplink_change(user, context)
            });
            true
        });
        let next = next
            .filter(|(next_account, _)| *next_account == account)
            .map(|(_, slot)| slot);
        self.uplink(account)
            .expect("an uplink is only removed by its agent")
            .notify_cursor = next;
        next.is_some()
    }
}
