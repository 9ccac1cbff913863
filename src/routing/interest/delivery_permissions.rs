//! Checks which stored messages a client with grants (rights on specific streams) may receive. *Hot
//! path* of deliveries to such clients.
//!
//! A pull request is authorized when it is sent, and a push consumer when it is created. Both can
//! outlive the grant, and a consumer's filter can change. So each delivery is also checked on the
//! receiving shard.

use crate::auth::{AckPrefix, Permissions, Scope};
use std::cell::RefCell;
use std::sync::Arc;
use trunkline_base::ids::Slot;
use trunkline_configuration::model::Right;

/// Maximum number of consumers whose scope (the subjects that the client may read) is cached per
/// connection.
const CACHED_SCOPES_MAX: usize = 8;

/// Indexed by connection slot. Empty on a shard without clients that have grants.
#[derive(Debug, Default)]
pub(super) struct DeliveryPermissions(Vec<Option<Box<GrantedStreams>>>);

#[derive(Debug)]
struct GrantedStreams {
    permissions: Arc<Permissions>,
    /// The most recently added comes first.
    cached_scopes: RefCell<Vec<CachedScope>>,
}

#[derive(Debug)]
struct CachedScope {
    /// Identifies the consumer.
    prefix: AckPrefix,
    scope: Scope,
}

impl DeliveryPermissions {
    /// Whether a client may use any consumer that another user created.
    pub(super) fn may_share_consumers(&self, slot: Slot) -> bool {
        if let Some(Some(granted)) = self.0.get(slot.index())
            && let Some(grants) = granted.permissions.grants()
        {
            return grants
                .entries
                .iter()
                .any(|entry| entry.right == Right::Consume);
        }
        true
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `permissions` is `None` for a connection without grants.
    pub(super) fn set(&mut self, slot: Slot, permissions: Option<Arc<Permissions>>) {
        if self.0.len() <= slot.index() && permissions.is_some() {
            self.0.resize_with(slot.index() + 1, || None);
        }
        if let Some(entry) = self.0.get_mut(slot.index()) {
            *entry = permissions.map(|permissions| {
                Box::new(GrantedStreams {
                    permissions,
                    cached_scopes: RefCell::default(),
                })
            });
        }

        // Drop trailing empty slots, so that the list is empty if no client has grants.
        while self.0.pop_if(|last| last.is_none()).is_some() {}
    }

    /// Whether a delivery with this subject and reply subject must be withheld from the connection.
    #[inline]
    pub(super) fn withholds(&self, slot: Slot, subject: &[u8], reply: &[u8]) -> bool {
        let Some(Some(granted)) = self.0.get(slot.index()) else {
            return false;
        };
        for cached in granted.cached_scopes.borrow().iter() {
            if cached.prefix.matches(reply) {
                return !cached.scope.covers(subject);
            }
        }
        !granted.check_and_cache(subject, reply)
    }
}

impl GrantedStreams {
    /// Returns whether the grants cover the delivery, and caches the consumer's scope. A message
    /// whose reply subject is not an ack subject is always allowed.
    #[cold]
    fn check_and_cache(&self, subject: &[u8], reply: &[u8]) -> bool {
        let (Some(grants), Some((prefix, stream, _))) =
            (self.permissions.grants(), AckPrefix::parse(reply))
        else {
            return !reply.starts_with(b"$JS.ACK.");
        };

        let scope = Scope::for_stream(grants, stream, &[Right::Read, Right::Consume]);
        let is_covered = scope.covers(subject);

        let mut cached_scopes = self.cached_scopes.borrow_mut();
        cached_scopes.truncate(CACHED_SCOPES_MAX - 1);
        cached_scopes.insert(0, CachedScope { prefix, scope });
        is_covered
    }
}
