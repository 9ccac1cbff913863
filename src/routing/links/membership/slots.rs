//! The set of route slots to each remote, and how it changes when a server reloads its `pool_size`
//! or `accounts`. *Control path.*
//!
//! A route to a remote (another server) has one link, or connection, per *slot*: a position in the
//! pool, or a *pinned* account with a dedicated link. A server that pins an account asks all
//! remotes to do the same (nats-server `route_acc_add_reqid`). It keeps its links to a remote until
//! that remote agrees, and then reopens the pooled link that carried the account. A new pool size
//! replaces all pooled links.
//!
//! Messages sent while a link is replaced are lost. An account that is removed from `accounts` has
//! no link until all servers have reloaded.
//!
//! By default, a route has four links: a pool of three, and one for the system account.
//!
//! Invariant: a remote's links are consistent with each other, so no account is carried on two of
//! them.

use super::{Effect, Membership, Rejection};
use crate::links::dials::State;
use crate::links::link::{AccountShare, Link, LinkCloseReason, RouteSlot, pool_index};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::go_text::go_quote;
use trunkline_base::log::Level;
use trunkline_protocols::protocol::route::greeting::RouteInfo;

/// Maximum number of accounts that other servers may pin. `NAME_BYTES_MAX` limits each name.
pub(in crate::links) const ADOPTED_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 256;

/// The accounts with dedicated links.
#[derive(Debug)]
pub(super) struct PinnedAccounts {
    /// The configured accounts and the adopted ones.
    pub(super) all: Arc<[String]>,
    /// Accounts pinned at other servers' request. They stay pinned until this server stops, or
    /// until they are added to its own configuration and then removed.
    adopted: BTreeSet<String>,
}

impl PinnedAccounts {
    pub(super) fn new(configured: &Arc<[String]>) -> PinnedAccounts {
        PinnedAccounts {
            all: Arc::clone(configured),
            adopted: BTreeSet::new(),
        }
    }

    fn update(&mut self, configured: &[String]) {
        self.adopted.retain(|name| !configured.contains(name));
        self.all = configured.iter().chain(&self.adopted).cloned().collect();
    }
}

impl Membership {
    /// The size of the link pool to a server. `None` if either server has pooling disabled.
    pub(super) fn pool_size(&self, info: &RouteInfo) -> Option<u16> {
        let remote_size = u16::try_from(info.route_pool_size).ok()?;
        let local_size = self.setup.options.pool_size;
        (remote_size > 0 && local_size > 0).then(|| remote_size.max(local_size))
    }

    pub(super) fn slots_for(&self, info: &RouteInfo) -> Vec<RouteSlot> {
        let Some(size) = self.pool_size(info) else {
            return vec![RouteSlot::Pooled(0)];
        };
        let pinned = self.pins.all.iter().cloned().map(RouteSlot::Pinned);
        (0..size).map(RouteSlot::Pooled).chain(pinned).collect()
    }

    pub(super) fn requested_slot(&self, info: &RouteInfo) -> Result<RouteSlot, Rejection> {
        let account = &info.route_account;
        let index = info.route_pool_idx;
        let quoted = go_quote(account);

        let slot = match (self.pool_size(info), account.as_str()) {
            (None, "") => Ok(RouteSlot::Pooled(0)),
            (None, _) => Err(format!(
                "Not possible to have a dedicated route for account {quoted} between those servers"
            )),
            (Some(size), "") => match u16::try_from(index) {
                Ok(index) if index < size => Ok(RouteSlot::Pooled(index)),
                _ => Err(format!(
                    "Invalid route pool index: {index} - pool size is {size}"
                )),
            },
            (Some(_), _) if self.pins.all.contains(account) => {
                Ok(RouteSlot::Pinned(account.clone()))
            }
            (Some(_), _) => Err(format!("No route for account {quoted}")),
        };
        slot.map_err(Rejection::Violation)
    }

    /// Returns the accounts that the link in `slot` carries. nats-server distributes accounts by
    /// its own pool size, even if the actual pool is larger. Both directions of an account must use
    /// the same link, so this server uses the same divisor.
    pub(super) fn share_of(&self, slot: RouteSlot, info: &RouteInfo) -> AccountShare {
        let Some(size) = self.pool_size(info) else {
            return AccountShare::all_accounts();
        };
        let pool_size = match u16::try_from(info.route_pool_size) {
            Ok(remote_size) if info.trunkline.is_empty() => remote_size,
            _ => size,
        };
        AccountShare {
            slot,
            pool_size,
            pinned: Arc::clone(&self.pins.all),
        }
    }

    /// Applies a new configuration, given the pool size and pinned accounts of the old one.
    pub(super) fn apply_slot_config(&mut self, old_pool_size: u16, old_pinned: &[String]) {
        let configured = Arc::clone(&self.setup.pinned);
        let has_new_pool = old_pool_size != self.setup.options.pool_size;
        if !has_new_pool && *old_pinned == *configured {
            return;
        }

        self.pins.update(&configured);
        for account in configured.iter().filter(|name| !old_pinned.contains(name)) {
            self.send_pin_request(account, old_pool_size);
        }
        if has_new_pool || old_pinned.iter().any(|name| !configured.contains(name)) {
            self.reconcile_all_slots(has_new_pool);
        }
    }

    /// Asks the remotes to pin an account. nats-server uses `pool_size` to find the link that
    /// carried it.
    fn send_pin_request(&mut self, account: &str, pool_size: u16) {
        let request = RouteInfo {
            route_account: account.to_owned(),
            route_acc_add_reqid: self.setup.local_info.server_id.clone(),
            route_pool_size: i64::from(pool_size),
            ..RouteInfo::default()
        };

        for remote in self.remotes.values() {
            let has_pool = remote.info.route_pool_size > 0 && pool_size > 0;
            if has_pool && let Some(link) = remote.first_link() {
                self.effects.push(Effect::send(link, request.line()));
            }
        }
    }

    /// Handles a remote's request to pin an account. An empty account name acknowledges this
    /// server's own request.
    pub(super) fn handle_pin_request(&mut self, server: &str, link: Link, info: RouteInfo) {
        let account = info.route_account;
        if account.is_empty() {
            return self.reconcile_slots(server, false);
        }

        let has_capacity = self.pins.adopted.len() < ADOPTED_MAX && account.len() <= NAME_BYTES_MAX;
        if !has_capacity && !self.pins.all.contains(&account) {
            let account = go_quote(&account);
            let text = format!("Account {account:.NAME_BYTES_MAX$} does not get a dedicated route");
            return self.log(Level::Warn, text);
        }

        let ack = RouteInfo {
            route_acc_add_reqid: info.route_acc_add_reqid,
            ..RouteInfo::default()
        };
        self.effects.push(Effect::send(link, ack.line()));

        if !self.pins.all.contains(&account) {
            self.pins.adopted.insert(account);
            self.pins.update(&self.setup.pinned);
            self.reconcile_all_slots(false);
        }
    }

    /// Updates a remote's pool size from a new handshake, in case the remote has reloaded.
    pub(super) fn update_pool_size(&mut self, info: &RouteInfo) {
        if let Some(remote) = self.remotes.get_mut(&info.server_id) {
            let has_new_pool = remote.info.route_pool_size != info.route_pool_size;
            remote.info.route_pool_size = info.route_pool_size;
            self.reconcile_slots(&info.server_id, has_new_pool);
        }
    }

    fn reconcile_all_slots(&mut self, has_new_pool: bool) {
        // Forget the slots that dials in flight have requested, because those belong to the old
        // layout.
        for target in &mut self.dials.targets {
            if let State::Dialling(slot) = &mut target.state {
                *slot = None;
            }
        }

        for server in self.remotes.keys().cloned().collect::<Vec<_>>() {
            self.reconcile_slots(&server, has_new_pool);
        }
    }

    /// Closes a remote's links whose slot no longer exists or whose accounts have changed.
    fn reconcile_slots(&mut self, server: &str, has_new_pool: bool) {
        let Some(remote) = self.remotes.get(server) else {
            return;
        };
        let old = &remote.pinned;
        let new = &self.pins.all;
        if !has_new_pool && old == new {
            return;
        }

        // An account that was pinned or unpinned changes the pooled link that it belongs to.
        let slots = self.slots_for(&remote.info);
        let mut changed_pool_indexes = BTreeSet::new();
        if self.pool_size(&remote.info).is_some() {
            let divisor = self.share_of(RouteSlot::Pooled(0), &remote.info).pool_size;
            for name in old.iter().chain(new.iter()) {
                if old.contains(name) != new.contains(name) {
                    changed_pool_indexes.insert(pool_index(name, divisor));
                }
            }
        }

        let remote = self
            .remotes
            .get_mut(server)
            .expect("the remote was found above");
        let outdated = remote.links.extract_if(.., |slot, _| match slot {
            RouteSlot::Pooled(index) => has_new_pool || changed_pool_indexes.contains(index),
            RouteSlot::Pinned(_) => !slots.contains(slot),
        });
        for (_, entry) in outdated {
            self.effects
                .push(Effect::close(entry.link, LinkCloseReason::Removed));
        }

        remote.slots = slots;
        remote.pinned = Arc::clone(&self.pins.all);
        if remote.links.is_empty() {
            self.remotes.remove(server);
        }
    }
}
