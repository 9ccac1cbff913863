//! Queries one level of the subject tree, merged across all shards.

use super::Scan;
use crate::reply::Rejection;
use std::collections::HashMap;
use std::sync::Arc;
use trunkline_base::cold::SortCold;
use trunkline_base::limits::MONITOR_SUBSCRIBERS_PER_SUBJECT;
use trunkline_shards::session::record::SubscriptionRecord;
use trunkline_shards::shard::stats::{Branch, StatsPage, StatsQuery, SubjectLevel};

/// Maximum number of tokens listed for one level. A level may have a million, but users look only
/// at the first ones.
const TOKENS_MAX: usize = 10_000;

/// The tokens that follow a given subject prefix.
#[derive(Debug, Default)]
pub struct Level {
    branches: HashMap<Box<[u8]>, Branch>,
    /// The number of subscriptions whose tokens are not listed.
    pub omitted: usize,
    /// A sample of the subscriptions to the prefix itself. `exact_match_count` is their total
    /// number.
    pub exact_matches: Vec<SubscriptionRecord>,
    pub exact_match_count: usize,
}

impl Level {
    fn add(&mut self, branch: Branch) {
        if let Some(existing) = self.branches.get_mut(&branch.token) {
            existing.ending_here += branch.ending_here;
            existing.below += branch.below;
        } else if self.branches.len() < TOKENS_MAX {
            self.branches.insert(branch.token.clone(), branch);
        } else {
            self.omitted += branch.ending_here + branch.below;
        }
    }

    /// Drains the branches, sorted by descending number of subscriptions.
    pub fn drain_by_count(&mut self) -> Vec<Branch> {
        let mut branches: Vec<Branch> = self.branches.drain().map(|(_, branch)| branch).collect();
        branches.sort_cold_by(|a, b| {
            let count = |branch: &Branch| branch.ending_here + branch.below;
            let by_count = count(b).cmp(&count(a));
            by_count.then_with(|| a.token.cmp(&b.token))
        });
        branches
    }
}

impl Scan<'_> {
    /// Collects the tokens that follow `prefix` in the subscriptions of all shards.
    pub async fn subjects(&self, prefix: SubjectLevel) -> Result<Level, Rejection> {
        let query = StatsQuery::Subjects {
            from: 0,
            level: Arc::new(prefix),
        };
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut level = Level::default();
        while let Some((_, page)) = responses.next().await? {
            if let StatsPage::Subjects {
                branches,
                exact,
                exact_count,
                ..
            } = page
            {
                for branch in branches {
                    level.add(branch);
                }

                let capacity =
                    MONITOR_SUBSCRIBERS_PER_SUBJECT.saturating_sub(level.exact_matches.len());
                level.exact_matches.extend(exact.into_iter().take(capacity));
                level.exact_match_count += exact_count;
            }
        }
        Ok(level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn branch(token: usize, ending_here: usize, prefix: usize) -> Branch {
        let token = token.to_string().into_bytes().into();
        Branch {
            token,
            ending_here,
            below: prefix,
        }
    }

    #[test]
    fn the_same_token_of_several_chunks_is_one_branch() {
        let mut level = Level::default();
        for a in [branch(1, 1, 0), branch(2, 2, 0), branch(1, 0, 3)] {
            level.add(a);
        }
        assert_eq!(level.drain_by_count(), [branch(1, 1, 3), branch(2, 2, 0)]);
    }

    #[test]
    fn tokens_over_the_limit_are_only_counted() {
        let mut level = Level::default();
        for token in 0..TOKENS_MAX {
            level.add(branch(token, 1, 0));
        }
        assert_eq!(level.omitted, 0, "the limit itself is allowed");
        level.add(branch(TOKENS_MAX, 2, 3));
        level.add(branch(0, 1, 0));
        assert_eq!(
            (level.omitted, level.drain_by_count().len()),
            (5, TOKENS_MAX)
        );
    }
}
