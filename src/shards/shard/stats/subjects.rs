//! Presents the subjects of a shard's subscriptions as a tree, one level at a time. *Control path,
//! between the steps of a turn.*
//!
//! The shard keeps no such tree. For each level, it scans all subscriptions, a page at a time.

use super::{StatsPage, StatsView};
use std::collections::BTreeMap;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{MONITOR_SUBJECTS_PER_TURN, MONITOR_SUBSCRIBERS_PER_SUBJECT};
use trunkline_routing::interest::SubscriptionId;

/// Selects a level of the tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubjectLevel {
    /// A prefix of whole tokens. Empty for the root.
    pub prefix: Box<[u8]>,
    pub account: Option<AccountId>,
}

/// One token of the level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    pub token: Box<[u8]>,
    /// Number of subscriptions whose subject ends with this token.
    pub ending_here: usize,
    /// Number of subscriptions whose subject continues after this token.
    pub below: usize,
}

/// The position of a subject relative to a level's prefix.
#[derive(Debug, PartialEq, Eq)]
enum RelativePosition<'a> {
    Elsewhere,
    Exact,
    /// Below the prefix: the next token, and whether more follow.
    Under(&'a [u8], bool),
}

impl SubjectLevel {
    fn locate<'a>(&self, subject: &'a [u8]) -> RelativePosition<'a> {
        let rest = match self.prefix.len() {
            0 => subject,
            len => match subject.strip_prefix(&*self.prefix) {
                Some([]) => return RelativePosition::Exact,
                Some([b'.', ..]) => &subject[len + 1..],
                _ => return RelativePosition::Elsewhere,
            },
        };
        let end = rest.iter().position(|byte| *byte == b'.');
        RelativePosition::Under(&rest[..end.unwrap_or(rest.len())], end.is_some())
    }
}

impl StatsView<'_> {
    pub(super) fn subjects(&self, from: SubscriptionId, level: &SubjectLevel) -> StatsPage {
        let interest = &self.common.router.interest;
        let bound = interest.subscription_bound();
        let end = from.saturating_add(MONITOR_SUBJECTS_PER_TURN).min(bound);

        let mut branches: BTreeMap<&[u8], Branch> = BTreeMap::new();
        let mut exact = Vec::new();
        let mut exact_count = 0;
        for (id, slot) in interest.subscriptions_in(from..end) {
            let (account, subject) = interest.pattern_of_subscription(id);
            let is_other_account = level.account.is_some_and(|expected| expected != account);
            if is_other_account || self.connections.sessions.client_in(slot).is_none() {
                continue;
            }

            match level.locate(subject) {
                RelativePosition::Elsewhere => {}
                RelativePosition::Exact => {
                    exact_count += 1;
                    if exact.len() < MONITOR_SUBSCRIBERS_PER_SUBJECT {
                        exact.push(id);
                    }
                }
                RelativePosition::Under(token, has_more_tokens) => {
                    let branch = branches.entry(token).or_insert_with(|| Branch {
                        token: token.into(),
                        ending_here: 0,
                        below: 0,
                    });
                    branch.ending_here += usize::from(!has_more_tokens);
                    branch.below += usize::from(has_more_tokens);
                }
            }
        }

        StatsPage::Subjects {
            branches: branches.into_values().collect(),
            exact: self.subscription_records(exact),
            exact_count,
            next: (end < bound).then_some(end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_begins_with_whole_tokens() {
        let locate = |prefix: &str, subject: &'static str| {
            let below = SubjectLevel {
                prefix: prefix.as_bytes().into(),
                account: None,
            };
            below.locate(subject.as_bytes())
        };
        assert_eq!(locate("", "a"), RelativePosition::Under(b"a", false));
        assert_eq!(locate("", "a.b"), RelativePosition::Under(b"a", true));
        assert_eq!(locate("a", "a"), RelativePosition::Exact);
        assert_eq!(locate("a", "a.*.>"), RelativePosition::Under(b"*", true));
        assert_eq!(locate("a.*", "a.*.>"), RelativePosition::Under(b">", false));
        assert_eq!(locate("a", "ab.c"), RelativePosition::Elsewhere);
        assert_eq!(locate("a.b", "a"), RelativePosition::Elsewhere);
    }
}
