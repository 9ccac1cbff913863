//! The session of a device (an MQTT client) whose account is *spread* over several session stores
//! (docs/decisions/0042). *Per connection.*
//!
//! A new connection claims its session at the first store, and then joins it at the others:
//!
//! ```text
//! Claim at store 0 ◄──────────────────────────────┐
//!      │ Granted (stamp, subscriptions)           │
//!      ▼                                          │
//! Join at stores 1..n                             │
//!      │ all have responded                       │
//!      ├── some report Missing ──► Leave at all ──┘ (with a new token)
//!      ▼ all Granted
//! CONNACK
//!      │
//!      ▼
//! Resume at each store, once all stores before it have caught up
//! ```
//!
//! Invariants
//! - `CONNACK` is sent once all stores have granted the session, and no message precedes it.
//! - A store only sends once the stores before it have no older messages, which could be for the
//!   same topics.
//! - A QoS 2 message whose identifier any store holds is not sent to any store again.

use super::session_store::STORE_LOST;
use super::uplink::FIRST_STORE;
use super::{Device, Stage, agent};
use crate::session::connected_user::ConnectedUser;
use crate::session::role::Context;
use std::collections::BTreeMap;
use trunkline_mqtt::layout::{StoreSet, store_indexes, stores_below};
use trunkline_mqtt::records::{Added, Grant, Join, Lag, Layout, Record, Request, to_bytes};
use trunkline_protocols::protocol::mqtt::MqttError;

#[derive(Debug, Default)]
pub(super) struct MultiStoreState {
    layout: Layout,
    /// The stores that have responded to the claim on their current channels, those among them that
    /// lack the session, and those that were asked to start sending.
    responded: StoreSet,
    missing: StoreSet,
    resumed: StoreSet,
    /// The stores that have ever granted the session, and those that have no older messages left.
    granted: StoreSet,
    caught_up: StoreSet,
    /// Whether the first store may still await acks for any packet identifier. Otherwise each store
    /// uses its own range of identifiers.
    has_old_ids: bool,
    /// For each of the client's unreleased QoS 2 messages, the stores that hold its identifier.
    unreleased: BTreeMap<u16, StoreSet>,
    /// Set from the first store's grant until `CONNACK`.
    pub(super) joining: Option<Box<JoinState>>,
}

#[derive(Debug)]
pub(super) struct JoinState {
    encoded_join: Box<[u8]>,
    pub(super) has_session: bool,
    /// Number of lookups of retained messages that an earlier connection left unfinished, over all
    /// stores.
    retained_scans: u32,
}

/// What a store reports about the session along with its grant.
#[derive(Clone, Copy, Debug)]
pub(super) struct GrantedSession {
    pub(super) has_session: bool,
    pub(super) retained_scans: u32,
}

impl JoinState {
    pub(super) fn join(&self) -> Join<'_> {
        Join::read(&mut &self.encoded_join[..]).expect("this connection encoded the join")
    }
}

impl MultiStoreState {
    /// Forgets the per-channel state of these stores, whose channels were reset.
    pub(super) fn reset_stores(&mut self, stores: StoreSet) {
        for set in [&mut self.responded, &mut self.missing, &mut self.resumed] {
            *set &= !stores;
        }
    }

    /// The stores that hold one of the client's identifiers. Fails after a change in the number of
    /// stores, until every store has granted the session and so reported its identifiers.
    pub(super) fn stores_holding(&self, id: u16) -> Result<StoreSet, MqttError> {
        if self.granted == self.layout.all_stores() {
            Ok(self.unreleased.get(&id).copied().unwrap_or(0))
        } else {
            Err(STORE_LOST)
        }
    }

    pub(super) fn record_id(&mut self, id: u16, stores: StoreSet) {
        *self.unreleased.entry(id).or_default() |= stores;
    }

    pub(super) fn free_id(&mut self, id: u16) {
        self.unreleased.remove(&id);
    }
}

impl Device {
    #[inline]
    pub(super) fn layout(&self) -> Layout {
        self.multi_store
            .as_ref()
            .map_or(Layout::ONE, |state| state.layout)
    }

    fn multi_store(&mut self) -> &mut MultiStoreState {
        self.multi_store
            .as_deref_mut()
            .expect("the account has several session stores")
    }

    /// Switches to `layout`, discarding the state of the previous stores.
    pub(super) fn switch_layout(&mut self, layout: Layout) {
        let has_old_ids = self
            .multi_store
            .as_ref()
            .is_none_or(|state| state.has_old_ids);
        self.multi_store = layout.is_spread().then(|| {
            Box::new(MultiStoreState {
                layout,
                has_old_ids,
                ..MultiStoreState::default()
            })
        });
    }

    /// The store that sent the message with this identifier, as a set.
    #[inline]
    pub(super) fn sender_of(&self, id: u16) -> StoreSet {
        let multi_store = self.multi_store.as_ref().filter(|state| !state.has_old_ids);
        1 << multi_store.map_or(0, |state| state.layout.store_of_id(id))
    }

    /// Handles a grant from one of several stores. Only the first store lists the `subscriptions`.
    pub(super) fn handle_multi_store_grant(
        &mut self,
        user: &mut ConnectedUser,
        index: u8,
        grant: Grant<'_>,
        session: GrantedSession,
        subscriptions: &[u8],
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let GrantedSession {
            has_session,
            retained_scans,
        } = session;
        let store_bit = 1 << index;
        let is_claiming = self.stage == Stage::Claiming;
        let started_without_store = self.cut_off_connect_time != 0;

        let multi_store = self.multi_store();
        let is_first_grant = multi_store.granted & store_bit == 0;
        multi_store.granted |= store_bit;
        multi_store.responded |= store_bit;
        if grant.lag == Lag::None {
            multi_store.caught_up |= store_bit;
        }
        if index == 0 {
            multi_store.has_old_ids = grant.lag == Lag::Identifiers;
        }

        // Use only the first grant's list: a later one may include identifiers whose releases are
        // in flight.
        let mut accepted = if is_first_grant { grant.accepted } else { b"" };
        while let Some(id) = u16::read(&mut accepted) {
            multi_store.record_id(id, store_bit);
        }

        if !is_claiming {
            if multi_store.responded == multi_store.layout.all_stores() {
                self.cut_off_connect_time = 0;
            }
            self.expect_retained_scans(user, retained_scans, context);
            self.resume_stores(user, context);
            return self.report_shared_filters(user, store_bit, context);
        }

        // The stamp changes whenever another connection holds the session.
        let stamp = grant.stamp;
        match &mut multi_store.joining {
            // Another connection has held the session since the first grant.
            Some(joining) if index == 0 && joining.join().stamp != stamp => return Err(STORE_LOST),
            Some(joining) if is_first_grant => joining.retained_scans += retained_scans,
            Some(_) => {}
            None if started_without_store => {}
            None => {
                multi_store.joining = Some(Box::new(JoinState {
                    encoded_join: to_bytes(&Join {
                        stamp,
                        subscriptions,
                    }),
                    has_session,
                    retained_scans,
                }));
                let other_stores = multi_store.layout.all_stores() & !FIRST_STORE;
                self.claim_session(user, other_stores, context);
            }
        }
        self.finish_joining(user, context)
    }

    pub(super) fn handle_session_missing(
        &mut self,
        user: &mut ConnectedUser,
        index: u8,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let Some(multi_store) = self
            .multi_store
            .as_mut()
            .filter(|state| state.joining.is_some())
        else {
            return Err(STORE_LOST);
        };
        multi_store.responded |= 1 << index;
        multi_store.missing |= 1 << index;
        self.finish_joining(user, context)
    }

    fn finish_joining(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let multi_store = self.multi_store();
        let all_stores = multi_store.layout.all_stores();
        if multi_store.responded != all_stores {
            return Ok(());
        }
        if multi_store.missing != 0 {
            self.restart_session_claim(user, context);
            return Ok(());
        }

        let joining = multi_store.joining.take();
        self.cut_off_connect_time = 0;
        let has_session = joining.as_ref().is_some_and(|joining| joining.has_session);
        self.accept_device(user, has_session, context);
        if let Some(joining) = joining {
            self.expect_retained_scans(user, joining.retained_scans, context);
            self.restore_filters(user, joining.join().subscriptions, context);
        }

        self.resume_stores(user, context);
        self.resume_if_throttled(user, context);
        self.report_shared_filters(user, all_stores, context)
    }

    /// Ends a session that some store lacks, and starts a new one.
    #[cold]
    fn restart_session_claim(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let text = "Its session is reset, because one of the session stores does not have it";
        user.endpoint.log_rate_limited(text, context);
        let token = std::mem::replace(&mut self.token, agent::random_id(context.router));
        let uplink = context.requests.uplinks.schedule(user.account());
        uplink.send_leave(&Request::Leave {
            token,
            id: user.profile.options.name.as_bytes(),
            expiry_seconds: 0,
            will: None,
            is_published: Added(false),
            requested_at: Added(0),
        });
        self.switch_layout(uplink.layout);
        self.claim_session(user, FIRST_STORE, context);
    }

    pub(super) fn handle_store_caught_up(
        &mut self,
        user: &mut ConnectedUser,
        index: u8,
        context: &mut Context<'_>,
    ) {
        let is_connected = self.stage == Stage::Connected;
        if let Some(multi_store) = &mut self.multi_store {
            multi_store.caught_up |= 1 << index;
            multi_store.has_old_ids &= index > 0;
            if is_connected {
                self.resume_stores(user, context);
            }
        }
    }

    /// Asks each store to start sending once all stores before it have caught up.
    pub(super) fn resume_stores(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let Some(multi_store) = &mut self.multi_store else {
            return;
        };

        let due: StoreSet = store_indexes(multi_store.responded & !multi_store.resumed)
            .filter(|index| stores_below(*index) & !multi_store.caught_up == 0)
            .map(|index| 1 << index)
            .sum();
        multi_store.resumed |= due;
        let uplink = context.requests.uplinks.schedule(user.account());
        uplink.push(due, &Request::Resume { token: self.token });
    }
}
