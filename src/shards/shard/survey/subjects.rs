//! Presents the subjects of a shard's subscriptions as a tree, one level at a time. *Control path,
//! between the steps of a turn.*
//!
//! The shard keeps no such tree. For each level, it scans all subscriptions, a page at a time.

use super::{Survey, SurveyPage};
use std::collections::BTreeMap;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{SURVEYED_SUBJECTS, SURVEYED_SUBSCRIBERS};
use trunkline_routing::interest::SubscriptionId;

/// Selects a level of the tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Below {
    /// A prefix of whole tokens. Empty for the root.
    pub beginning: Box<[u8]>,
    pub account: Option<AccountId>,
}

/// One token of the level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    pub token: Box<[u8]>,
    /// Number of subscriptions whose subject ends with this token.
    pub ending: usize,
    /// Number of subscriptions whose subject continues after this token.
    pub below: usize,
}

/// The position of a subject relative to a level's prefix.
#[derive(Debug, PartialEq, Eq)]
enum RelativePosition<'a> {
    Elsewhere,
    Here,
    /// Below the prefix: the next token, and whether more follow.
    Under(&'a [u8], bool),
}

impl Below {
    fn locate<'a>(&self, subject: &'a [u8]) -> RelativePosition<'a> {
        let rest = match self.beginning.len() {
            0 => subject,
            len => match subject.strip_prefix(&*self.beginning) {
                Some([]) => return RelativePosition::Here,
                Some([b'.', ..]) => &subject[len + 1..],
                _ => return RelativePosition::Elsewhere,
            },
        };
        let end = rest.iter().position(|byte| *byte == b'.');
        RelativePosition::Under(&rest[..end.unwrap_or(rest.len())], end.is_some())
    }
}

impl Survey<'_> {
    pub(super) fn subjects(&self, from: SubscriptionId, below: &Below) -> SurveyPage {
        let interest = &self.sessions.router.interest;
        let bound = interest.subscription_bound();
        let end = from.saturating_add(SURVEYED_SUBJECTS).min(bound);
        let mut branches: BTreeMap<&[u8], (usize, usize)> = BTreeMap::new();
        let mut here = Vec::new();
        let mut ending_here = 0;
        for (id, slot) in interest.subscriptions_in(from..end) {
            let (account, subject) = interest.pattern_of_subscription(id);
            let is_elsewhere = below.account.is_some_and(|wanted| wanted != account);
            if is_elsewhere || self.sessions.slots.client_in(slot).is_none() {
                continue;
            }
            match below.locate(subject) {
                RelativePosition::Elsewhere => {}
                RelativePosition::Here => {
                    ending_here += 1;
                    if here.len() < SURVEYED_SUBSCRIBERS {
                        here.push(id);
                    }
                }
                RelativePosition::Under(token, goes_on) => {
                    let (ending, below) = branches.entry(token).or_default();
                    *ending += usize::from(!goes_on);
                    *below += usize::from(goes_on);
                }
            }
        }
        let branches = branches.into_iter();
        SurveyPage::Subjects {
            branches: branches
                .map(|(token, (ending, below))| Branch {
                    token: token.into(),
                    ending,
                    below,
                })
                .collect(),
            here: self.sessions.subscription_records(here),
            ending_here,
            next: (end < bound).then_some(end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_begins_with_whole_tokens() {
        let locate = |beginning: &str, subject: &'static str| {
            let below = Below {
                beginning: beginning.as_bytes().into(),
                account: None,
            };
            below.locate(subject.as_bytes())
        };
        assert_eq!(locate("", "a"), RelativePosition::Under(b"a", false));
        assert_eq!(locate("", "a.b"), RelativePosition::Under(b"a", true));
        assert_eq!(locate("a", "a"), RelativePosition::Here);
        assert_eq!(locate("a", "a.*.>"), RelativePosition::Under(b"*", true));
        assert_eq!(locate("a.*", "a.*.>"), RelativePosition::Under(b">", false));
        assert_eq!(locate("a", "ab.c"), RelativePosition::Elsewhere);
        assert_eq!(locate("a.b", "a"), RelativePosition::Elsewhere);
    }
}
