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

use super::session_store::LOST;
use super::{Device, Stage, agent};
use crate::session::connected_user::ConnectedUser;
use crate::session::role::Context;
use std::collections::BTreeMap;
use trunkline_mqtt::layout::{Stores, before, each};
use trunkline_mqtt::records::{Added, Grant, Join, Lag, Layout, Record, Request, packed};
use trunkline_protocols::protocol::mqtt::Fault;

#[derive(Debug, Default)]
pub(super) struct Spread {
    layout: Layout,
    /// The stores that have responded to the claim on their current channels, those among them that
    /// lack the session, and those that were asked to start sending.
    answered: Stores,
    missing: Stores,
    resumed: Stores,
    /// The stores that have ever granted the session, and those that have no older messages left.
    known: Stores,
    caught_up: Stores,
    /// Whether the first store may still await acks for any packet identifier. Otherwise each store
    /// uses its own range of identifiers.
    has_old_ids: bool,
    /// For each of the client's unreleased QoS 2 messages, the stores that hold its identifier.
    unreleased: BTreeMap<u16, Stores>,
    /// Set from the first store's grant until `CONNACK`.
    pub(super) joining: Option<Box<Joining>>,
}

#[derive(Debug)]
pub(super) struct Joining {
    join: Box<[u8]>,
    pub(super) has_session: bool,
    /// Number of lookups of retained messages that an earlier connection left unfinished, over all
    /// stores.
    scans: u32,
}

impl Joining {
    pub(super) fn join(&self) -> Join<'_> {
        Join::read(&mut &self.join[..]).expect("this connection encoded the join")
    }
}

impl Spread {
    /// Forgets the per-channel state of these stores, whose channels were reset.
    pub(super) fn forget(&mut self, stores: Stores) {
        for set in [&mut self.answered, &mut self.missing, &mut self.resumed] {
            *set &= !stores;
        }
    }

    /// The stores that hold one of the client's identifiers. Fails after a change in the number of
    /// stores, until every store has granted the session and so reported its identifiers.
    pub(super) fn holders_of(&self, id: u16) -> Result<Stores, Fault> {
        if self.known == self.layout.all() {
            Ok(self.unreleased.get(&id).copied().unwrap_or(0))
        } else {
            Err(LOST)
        }
    }

    pub(super) fn hold_id(&mut self, id: u16, stores: Stores) {
        *self.unreleased.entry(id).or_default() |= stores;
    }

    pub(super) fn free_id(&mut self, id: u16) {
        self.unreleased.remove(&id);
    }
}

impl Device {
    #[inline]
    pub(super) fn layout(&self) -> Layout {
        self.spread.as_ref().map_or(Layout::ONE, |it| it.layout)
    }

    fn spread(&mut self) -> &mut Spread {
        self.spread.as_deref_mut().expect("the account has several session stores")
    }

    /// Switches to `layout`, discarding the state of the previous stores.
    pub(super) fn begin_layout(&mut self, layout: Layout) {
        let has_old_ids = self.spread.as_ref().is_none_or(|it| it.has_old_ids);
        self.spread = layout.is_spread().then(|| {
            Box::new(Spread {
                layout,
                has_old_ids,
                ..Spread::default()
            })
        });
    }

    /// The store that sent the message with this identifier, as a set.
    #[inline]
    pub(super) fn sender_of(&self, id: u16) -> Stores {
        let spread = self.spread.as_ref().filter(|it| !it.has_old_ids);
        1 << spread.map_or(0, |it| it.layout.store_of_id(id))
    }
}

impl Device {
    /// Handles a grant from one of several stores. Only the first store lists the `subscriptions`.
    pub(super) fn handle_spread_grant(
        &mut self,
        user: &mut ConnectedUser,
        index: u8,
        grant: Grant<'_>,
        (has_session, scans): (bool, u32),
        subscriptions: &[u8],
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let store = 1 << index;
        let is_claiming = self.stage == Stage::Claiming;
        let is_alone = self.alone_since != 0;
        let spread = self.spread();
        let is_first_grant = spread.known & store == 0;
        (spread.known, spread.answered) = (spread.known | store, spread.answered | store);
        spread.caught_up |= if grant.lag == Lag::None { store } else { 0 };
        if index == 0 {
            spread.has_old_ids = grant.lag == Lag::Identifiers;
        }
        // Use only the first grant's list: a later one may include identifiers whose releases are
        // in flight.
        let mut accepted = if is_first_grant { grant.accepted } else { b"" };
        while let Some(id) = u16::read(&mut accepted) {
            spread.hold_id(id, store);
        }
        if !is_claiming {
            if spread.answered == spread.layout.all() {
                self.alone_since = 0;
            }
            self.expect_scans(user, scans, context);
            self.resume_stores(user, context);
            return self.report_shared_filters(user, store, context);
        }
        // The stamp changes whenever another connection holds the session.
        let stamp = grant.stamp;
        match &mut spread.joining {
            // Another connection has held the session since the first grant.
            Some(joining) if index == 0 && joining.join().stamp != stamp => return Err(LOST),
            Some(joining) => joining.scans += if is_first_grant { scans } else { 0 },
            None if is_alone => {}
            None => {
                spread.joining = Some(Box::new(Joining {
                    join: packed(&Join {
                        stamp,
                        subscriptions,
                    }),
                    has_session,
                    scans,
                }));
                let others = spread.layout.all() & !1;
                self.claim_session(user, others, context);
            }
        }
        self.finish_joining(user, context)
    }

    pub(super) fn handle_session_missing(
        &mut self,
        user: &mut ConnectedUser,
        index: u8,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let Some(spread) = self.spread.as_mut().filter(|it| it.joining.is_some()) else {
            return Err(LOST);
        };
        spread.answered |= 1 << index;
        spread.missing |= 1 << index;
        self.finish_joining(user, context)
    }

    fn finish_joining(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let spread = self.spread();
        let all = spread.layout.all();
        if spread.answered != all {
            return Ok(());
        } else if spread.missing != 0 {
            self.restart_session_claim(user, context);
            return Ok(());
        }
        let joining = spread.joining.take();
        self.alone_since = 0;
        self.accept_device(
            user,
            joining.as_ref().is_some_and(|it| it.has_session),
            context,
        );
        if let Some(joining) = joining {
            self.expect_scans(user, joining.scans, context);
            self.restore_filters(user, joining.join().subscriptions, context);
        }
        self.resume_stores(user, context);
        self.resume_if_held(user, context);
        self.report_shared_filters(user, all, context)
    }

    /// Ends a session that some store lacks, and starts a new one.
    #[cold]
    fn restart_session_claim(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let text = "Its session is reset, because one of the session stores does not have it";
        user.endpoint.log_seldom(text, context);
        let token = std::mem::replace(&mut self.token, agent::draw(context.router));
        let uplink = context.requests.uplinks.touch(user.account());
        uplink.send_leave(&Request::Leave {
            token,
            id: user.profile.options.name.as_bytes(),
            expiry_seconds: 0,
            will: None,
            is_published: Added(false),
            made_at: Added(0),
        });
        self.begin_layout(uplink.layout);
        self.claim_session(user, 1, context);
    }

    pub(super) fn handle_store_caught_up(
        &mut self,
        user: &mut ConnectedUser,
        index: u8,
        context: &mut Context<'_>,
    ) {
        let is_connected = self.stage == Stage::Connected;
        if let Some(spread) = &mut self.spread {
            spread.caught_up |= 1 << index;
            spread.has_old_ids &= index > 0;
            if is_connected {
                self.resume_stores(user, context);
            }
        }
    }

    /// Asks each store to start sending once all stores before it have caught up.
    pub(super) fn resume_stores(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let account = user.account();
        let (token, Some(spread)) = (self.token, &mut self.spread) else {
            return;
        };
        let may_send = |index: &u8| before(*index) & !spread.caught_up == 0;
        let due = each(spread.answered & !spread.resumed).filter(may_send);
        let due: Stores = due.map(|index| 1 << index).sum();
        spread.resumed |= due;
        (context.requests.uplinks.touch(account)).push(due, &Request::Resume { token });
    }
}
