//! Queries one level of the subject tree, merged across all shards.

use super::Scan;
use crate::reply::Refusal;
use std::collections::HashMap;
use std::sync::Arc;
use trunkline_base::cold::SortCold;
use trunkline_base::limits::SURVEYED_SUBSCRIBERS;
use trunkline_shards::session::record::SubscriptionRecord;
use trunkline_shards::shard::survey::{Below, Branch, SurveyPage, SurveyQuery};

/// Maximum number of tokens listed for one level. A level may have a million, but users look only
/// at the first ones.
const TOKENS_MAX: usize = 10_000;

/// The tokens that follow a given subject prefix.
#[derive(Debug, Default)]
pub struct Level {
    branches: HashMap<Box<[u8]>, Branch>,
    /// The number of subscriptions whose tokens are not listed.
    pub left_out: usize,
    /// A sample of the subscriptions to the prefix itself. `exact_match_count` is their total
    /// number.
    pub here: Vec<SubscriptionRecord>,
    pub ending_here: usize,
}

impl Level {
    fn add(&mut self, branch: Branch) {
        if let Some(known) = self.branches.get_mut(&branch.token) {
            known.ending += branch.ending;
            known.below += branch.below;
        } else if self.branches.len() < TOKENS_MAX {
            self.branches.insert(branch.token.clone(), branch);
        } else {
            self.left_out += branch.ending + branch.below;
        }
    }

    /// Drains the branches, sorted by descending number of subscriptions.
    pub fn heaviest_first(&mut self) -> Vec<Branch> {
        let mut branches: Vec<Branch> = self.branches.drain().map(|(_, branch)| branch).collect();
        branches.sort_cold_by(|one, other| {
            let weight = |branch: &Branch| branch.ending + branch.below;
            let by_weight = weight(other).cmp(&weight(one));
            by_weight.then_with(|| one.token.cmp(&other.token))
        });
        branches
    }
}

impl Scan<'_> {
    /// Collects the tokens that follow `prefix` in the subscriptions of all shards.
    pub async fn subjects(&self, below: Below) -> Result<Level, Refusal> {
        let below = Arc::new(below);
        let mut level = Level::default();
        for shard in self.surveyor.shards() {
            let mut from = Some(0);
            while let Some(next) = from.take() {
                let below = Arc::clone(&below);
                let survey_query = SurveyQuery::Subjects { from: next, below };
                if let SurveyPage::Subjects {
                    branches,
                    here,
                    ending_here,
                    next,
                } = self.surveyor.ask(shard, survey_query).await?
                {
                    branches.into_iter().for_each(|branch| level.add(branch));
                    let room = SURVEYED_SUBSCRIBERS.saturating_sub(level.here.len());
                    level.here.extend(here.into_iter().take(room));
                    level.ending_here += ending_here;
                    from = next;
                }
            }
        }
        Ok(level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn branch(token: usize, ending: usize, below: usize) -> Branch {
        let token = token.to_string().into_bytes().into();
        Branch {
            token,
            ending,
            below,
        }
    }

    #[test]
    fn the_same_token_of_several_pieces_is_one_branch() {
        let mut level = Level::default();
        for one in [branch(1, 1, 0), branch(2, 2, 0), branch(1, 0, 3)] {
            level.add(one);
        }
        assert_eq!(level.heaviest_first(), [branch(1, 1, 3), branch(2, 2, 0)]);
    }

    #[test]
    fn tokens_over_the_limit_are_only_counted() {
        let mut level = Level::default();
        for token in 0..TOKENS_MAX {
            level.add(branch(token, 1, 0));
        }
        assert_eq!(level.left_out, 0, "the limit itself is allowed");
        level.add(branch(TOKENS_MAX, 2, 3));
        level.add(branch(0, 1, 0));
        assert_eq!(
            (level.left_out, level.heaviest_first().len()),
            (5, TOKENS_MAX)
        );
    }
}
