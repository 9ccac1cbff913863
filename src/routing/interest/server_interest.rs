//! The interest that this server announces to other servers. It is the sum of client subscriptions
//! over all shards and both client layers (an account's own clients, and those that import its
//! streams). *Off the hot path.*
//!
//! A shard with links to other servers already knows the interest of all shards, so this is only a
//! view and takes no memory.

use super::groups::total_weight;
use super::{Interest, Layer, NONE, PatternId};
use trunkline_base::ids::AccountId;
use trunkline_base::subject::Pattern;

/// A pattern, with an optional queue group, in an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnnouncedPattern<'a> {
    pub account: AccountId,
    pub pattern: &'a [u8],
    /// Empty for plain subscriptions.
    pub queue: &'a [u8],
}

/// The position of a walk over the announced interest. A pattern added meanwhile may be missed.
#[derive(Clone, Copy, Debug, Default)]
pub struct AnnouncedCursor {
    response_index: usize,
    pattern: PatternId,
    /// The queue groups of `pattern` below this index are still to be visited. The walk goes
    /// backwards, because removing a group moves the last one into its index.
    groups_left: Option<usize>,
}

/// Maximum bytes of names that one call of `walk_announced` reports. Each entry is charged
/// `ENTRY_BYTES` on top of its names.
const STEP_BYTES: usize = 64 * 1024;
const ENTRY_BYTES: usize = 256;

impl Interest {
    /// For a queue group, its member count. For plain subscriptions, the number of shards and
    /// layers that have any.
    pub fn announced_weight(&self, entry: AnnouncedPattern<'_>) -> u32 {
        let Some(pattern) = Pattern::new(entry.pattern) else {
            return 0;
        };

        let mut total: u32 = 0;
        for layer in [
            Layer::clients(entry.account),
            Layer::importers(entry.account),
        ] {
            let Some(id) = self.patterns.find(self.patterns.key(layer, pattern)) else {
                continue;
            };
            if entry.queue.is_empty() {
                let stored = &self.patterns[id];
                total += u32::from(stored.first_plain != NONE) + stored.shards.len();
            } else if let Some(group) = self.local.groups.find(id, entry.queue) {
                let group = self.local.groups.get(group);
                total = total.saturating_add(group.weight());
                total = total.saturating_add(total_weight(&group.peer_weights));
            }
        }
        total
    }

    /// Whether `entry` is the pattern for the responses that this shard expects. It has no
    /// [`announced_weight`].
    ///
    /// [`announced_weight`]: Interest::announced_weight
    pub fn is_response_pattern(&self, entry: AnnouncedPattern<'_>) -> bool {
        entry.pattern.strip_suffix(b">") == Some(&*self.response_prefix)
            && entry.queue.is_empty()
            && self.response_accounts.contains(&entry.account)
    }

    /// Calls `on_entry` with the next entries, all of one pattern, and their weights. Returns
    /// `false` at the end.
    pub fn walk_announced(
        &self,
        cursor: &mut AnnouncedCursor,
        mut on_entry: impl FnMut(AnnouncedPattern<'_>, u32),
    ) -> bool {
        debug_assert!(self.hashed.is_none(), "a shard with links keeps all names");

        // The patterns for responses come first.
        if let Some(account) = self.response_accounts.get(cursor.response_index) {
            cursor.response_index += 1;
            let entry = AnnouncedPattern {
                account: *account,
                pattern: &[&self.response_prefix, &b">"[..]].concat(),
                queue: b"",
            };
            on_entry(entry, 1);
            return true;
        }

        let id = cursor.pattern;
        if id >= self.patterns.id_bound() {
            return false;
        }
        cursor.pattern += 1;
        let groups_left = cursor.groups_left.take();
        let stored = match self.patterns.get(id) {
            Some(stored) if !stored.layer().is_links() => stored,
            _ => return true,
        };

        // Report the plain subscriptions, unless this call resumes among the pattern's groups.
        let plain = AnnouncedPattern {
            account: stored.layer().account(),
            pattern: stored.text(),
            queue: b"",
        };
        if groups_left.is_none() && stored.has_plain() {
            on_entry(plain, 1);
        }

        let groups = self.local.groups.ids_of(id);
        let mut bytes = 0;
        let remaining = groups_left.unwrap_or(usize::MAX).min(groups.len());
        for (index, group) in groups[..remaining].iter().enumerate().rev() {
            if bytes >= STEP_BYTES {
                cursor.pattern = id;
                cursor.groups_left = Some(index + 1);
                break;
            }

            let queue = &*self.local.groups.get(*group).name;
            bytes += ENTRY_BYTES + plain.pattern.len() + queue.len();
            let entry = AnnouncedPattern { queue, ..plain };
            on_entry(entry, self.announced_weight(entry));
        }
        true
    }
}
