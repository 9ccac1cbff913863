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
const REMEMBERED_MAX: usize = 8;

/// Indexed by connection slot. Empty on a shard without clients that have grants.
#[derive(Debug, Default)]
pub(super) struct DeliveryPermissions(Vec<Option<Box<GrantedStreams>>>);

#[derive(Debug)]
struct GrantedStreams {
    permissions: Arc<Permissions>,
    remembered: RefCell<Vec<(AckPrefix, Scope)>>,
}

impl DeliveryPermissions {
    /// Whether a client may use any consumer that another user created.
    pub(super) fn may_share_consumers(&self, slot: Slot) -> bool {
        let granted = self.0.get(slot.index()).and_then(Option::as_deref);
        let grants = granted.and_then(|it| it.permissions.grants());
        grants.is_none_or(|all| all.entries.iter().any(|it| it.right == Right::Consume))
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
        if let Some(place) = self.0.get_mut(slot.index()) {
            *place = permissions.map(|permissions| {
                Box::new(GrantedStreams {
                    permissions,
                    remembered: RefCell::default(),
                })
            });
        }
        while self.0.pop_if(|last| last.is_none()).is_some() {}
    }

    /// Whether a delivery with this subject and reply subject must be withheld from the connection.
    #[inline]
    pub(super) fn withholds(&self, slot: Slot, shown: &[u8], reply: &[u8]) -> bool {
        let Some(Some(granted)) = self.0.get(slot.index()) else {
            return false;
        };
        let verdict = (granted.remembered.borrow().iter())
            .find(|(stem, _)| stem.begins(reply))
            .map(|(_, scope)| scope.covers(shown));
        !verdict.unwrap_or_else(|| granted.learn(shown, reply))
    }
}

impl GrantedStreams {
    /// Returns whether the grants cover the delivery, and caches the consumer's scope. A message
    /// whose reply subject is not an ack subject is always allowed.
    #[cold]
    fn learn(&self, shown: &[u8], reply: &[u8]) -> bool {
        let (Some(grants), Some((stem, stream, _))) =
            (self.permissions.grants(), AckPrefix::of(reply))
        else {
            return !reply.starts_with(b"$JS.ACK.");
        };
        let scope = Scope::of(grants, stream, &[Right::Read, Right::Consume]);
        let is_covered = scope.covers(shown);
        let mut remembered = self.remembered.borrow_mut();
        remembered.truncate(REMEMBERED_MAX - 1);
        remembered.insert(0, (stem, scope));
        is_covered
    }
}
