//! The *ledger*: the interest that this server announces to other servers. It is the sum of client
//! subscriptions over all shards and both client layers (an account's own clients, and those that
//! import its streams). *Off the hot path.*
//!
//! A shard with links to other servers already knows the interest of all shards, so the ledger is
//! only a view and takes no memory.

use super::groups::sum;
use super::{Interest, Layer, NONE, PatternId};
use trunkline_base::ids::AccountId;
use trunkline_base::subject::Pattern;

/// A pattern, with an optional queue group, in an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub account: AccountId,
    pub pattern: &'a [u8],
    /// Empty for plain subscriptions.
    pub queue: &'a [u8],
}

/// The position of a walk over the ledger. An entry added during the walk may be missed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cursor {
    responding: usize,
    pattern: PatternId,
    /// The queue groups of `pattern` below this index are still to be visited. The walk goes
    /// backwards, because removing a group moves the last one into its index.
    groups_left: Option<usize>,
}

/// Maximum bytes of names that one call of `walk_ledger` reports. Each entry is charged
/// `ENTRY_BYTES` on top of its names.
const STEP_BYTES: usize = 64 * 1024;
const ENTRY_BYTES: usize = 256;

impl Interest {
    /// For a queue group, its member count. For plain subscriptions, the number of shards and
    /// layers that have any.
    pub fn ledger_weight(&self, entry: Entry<'_>) -> u32 {
        let Interest { patterns, own, .. } = self;
        let Some(pattern) = Pattern::new(entry.pattern) else {
            return 0;
        };
        let layers = [Layer::own(entry.account), Layer::importers(entry.account)];
        let keys = layers.map(|layer| patterns.key(layer, pattern));
        let found = keys.into_iter().filter_map(|key| patterns.find(key));
        let weights = found.map(|id| match entry.queue {
            b"" => u32::from(patterns[id].plain != NONE) + patterns[id].shards.len(),
            queue => own.groups.find(id, queue).map_or(0, |group| {
                let group = own.groups.get(group);
                group.weight().saturating_add(sum(&group.elsewhere))
            }),
        });
        weights.fold(0, u32::saturating_add)
    }

    /// Whether `entry` is the pattern for the responses that this shard expects. It has no
    /// [`ledger_weight`].
    ///
    /// [`ledger_weight`]: Interest::ledger_weight
    pub fn is_for_responses(&self, entry: Entry<'_>) -> bool {
        entry.pattern.strip_suffix(b">") == Some(&*self.responses)
            && entry.queue.is_empty()
            && self.responding.contains(&entry.account)
    }

    /// Calls `found` with the next entries, all of one pattern, and their weights. Returns `false`
    /// at the end.
    pub fn walk_ledger(&self, cursor: &mut Cursor, mut found: impl FnMut(Entry<'_>, u32)) -> bool {
        debug_assert!(self.hashed.is_none(), "a shard with links keeps all names");
        if let Some(account) = self.responding.get(cursor.responding) {
            cursor.responding += 1;
            let entry = Entry {
                account: *account,
                pattern: &[&self.responses, &b">"[..]].concat(),
                queue: b"",
            };
            found(entry, 1);
            return true;
        }
        let id = cursor.pattern;
        if id >= self.patterns.bound() {
            return false;
        }
        cursor.pattern += 1;
        let groups_left = cursor.groups_left.take();
        let wanted = self.patterns.get(id);
        if let Some(wanted) = wanted.filter(|wanted| !wanted.layer().is_links()) {
            let plain = Entry {
                account: wanted.layer().account(),
                pattern: wanted.text(),
                queue: b"",
            };
            if groups_left.is_none() && (wanted.plain != NONE || !wanted.shards.is_empty()) {
                found(plain, 1);
            }
            let groups = self.own.groups.ids_of(id);
            let mut bytes = 0;
            let left = groups_left.unwrap_or(usize::MAX).min(groups.len());
            for (place, group) in groups[..left].iter().enumerate().rev() {
                if bytes >= STEP_BYTES {
                    cursor.pattern = id;
                    cursor.groups_left = Some(place + 1);
                    break;
                }
                let queue = &*self.own.groups.get(*group).name;
                bytes += ENTRY_BYTES + plain.pattern.len() + queue.len();
                let entry = Entry { queue, ..plain };
                found(entry, self.ledger_weight(entry));
            }
        }
        true
    }
}
