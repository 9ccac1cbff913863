//! A trie that finds the patterns that cover or overlap a given pattern, among thousands.
//!
//! Unlike JetStream's trie, this one never removes a pattern and keeps children sorted, so a given
//! configuration file always produces the same error.
//!
//! *Control path.* No I/O. The trie keeps the validation of exports and imports about as fast as
//! parsing the file.
//!
//! - Nothing recurses, because a pattern may have thousands of tokens.
//! - A pattern with many wildcards may have to be compared with many others. [`SearchBudget`]
//!   bounds the total cost of all searches.

use std::collections::BTreeMap;
use trunkline_base::subject::tokens;

/// A multimap from subject patterns to values.
#[derive(Debug)]
pub(super) struct PatternTrie<T> {
    /// Node 0 is the root.
    nodes: Vec<Node<T>>,
}

#[derive(Debug)]
struct Node<T> {
    /// Indices of child nodes, keyed by token.
    children: BTreeMap<Box<[u8]>, usize>,
    /// The values of the pattern that ends here.
    values: Vec<T>,
}

/// The number of nodes that searches may still visit.
#[derive(Debug)]
pub(super) struct SearchBudget(usize);

/// The error for a search that has used up its budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Exhausted;

impl SearchBudget {
    pub(super) fn new(nodes: usize) -> SearchBudget {
        SearchBudget(nodes)
    }

    fn spend(&mut self) -> Result<(), Exhausted> {
        self.0 = self.0.checked_sub(1).ok_or(Exhausted)?;
        Ok(())
    }
}

impl<T> Default for PatternTrie<T> {
    fn default() -> PatternTrie<T> {
        PatternTrie {
            nodes: vec![Node::default()],
        }
    }
}

impl<T> Default for Node<T> {
    fn default() -> Node<T> {
        Node {
            children: BTreeMap::new(),
            values: Vec::new(),
        }
    }
}

impl<T> PatternTrie<T> {
    /// The values of exactly this pattern.
    pub(super) fn get(&self, pattern: &str) -> &[T] {
        let mut node_index = 0;
        for token in tokens(pattern.as_bytes()) {
            match self.nodes[node_index].children.get(token) {
                Some(next) => node_index = *next,
                None => return &[],
            }
        }
        &self.nodes[node_index].values
    }

    pub(super) fn insert(&mut self, pattern: &str, value: T) {
        let mut node_index = 0;
        for token in tokens(pattern.as_bytes()) {
            let existing = self.nodes[node_index].children.get(token).copied();
            node_index = existing.unwrap_or_else(|| {
                let child = self.nodes.len();
                self.nodes.push(Node::default());
                self.nodes[node_index].children.insert(token.into(), child);
                child
            });
        }
        self.nodes[node_index].values.push(value);
    }

    /// The values of a pattern that fully covers `pattern`. If several do, the most specific one
    /// wins, compared token by token.
    ///
    /// # Errors
    /// If `budget` is exhausted.
    pub(super) fn covering(
        &self,
        pattern: &str,
        budget: &mut SearchBudget,
    ) -> Result<&[T], Exhausted> {
        let query: Vec<&[u8]> = tokens(pattern.as_bytes()).collect();

        // A stack of `(node, tokens consumed)`. A `>` consumes all remaining tokens.
        let mut stack = vec![(0, 0)];
        while let Some((node_index, consumed)) = stack.pop() {
            budget.spend()?;
            let node = &self.nodes[node_index];
            let Some(query_token) = query.get(consumed) else {
                if node.values.is_empty() {
                    continue;
                }
                return Ok(&node.values);
            };

            let mut push_child = |token: &[u8], consumed| {
                stack.extend(node.children.get(token).map(|next| (*next, consumed)));
            };
            // Pushed from least to most specific, so that the most specific child is popped first.
            push_child(b">", query.len());
            if *query_token != b">" {
                push_child(b"*", consumed + 1);
            }
            if *query_token != b">" && *query_token != b"*" {
                push_child(query_token, consumed + 1);
            }
        }
        Ok(&[])
    }

    /// The values of all patterns that share at least one matching subject with `pattern`.
    ///
    /// # Errors
    /// If `budget` is exhausted.
    pub(super) fn overlapping(
        &self,
        pattern: &[u8],
        budget: &mut SearchBudget,
    ) -> Result<Vec<&T>, Exhausted> {
        let query: Vec<&[u8]> = tokens(pattern).collect();
        let mut found = Vec::new();
        let mut stack = vec![(0, 0)];
        while let Some((node_index, consumed)) = stack.pop() {
            budget.spend()?;
            let node = &self.nodes[node_index];
            let query_token = query.get(consumed).copied();

            // Either `pattern` ends here, or its final `>` has matched at least one token.
            if consumed >= query.len() {
                found.extend(&node.values);
            }

            match query_token {
                None if query.last() == Some(&&b">"[..]) => {
                    stack.extend(node.children.values().map(|next| (*next, consumed)));
                }
                None => {}
                Some(b">" | b"*") => {
                    for (token, next) in &node.children {
                        let consumed = if **token == *b">" {
                            query.len()
                        } else {
                            consumed + 1
                        };
                        stack.push((*next, consumed));
                    }
                }
                Some(query_token) => {
                    let mut push_child = |token: &[u8], consumed| {
                        stack.extend(node.children.get(token).map(|next| (*next, consumed)));
                    };
                    push_child(b">", query.len());
                    push_child(b"*", consumed + 1);
                    push_child(query_token, consumed + 1);
                }
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use trunkline_base::subject::{covers, intersection};

    fn pattern() -> impl Strategy<Value = String> {
        let token = prop::sample::select(&["a", "b", "*"][..]);
        let query = prop::collection::vec(token, 0..4).prop_map(|tokens| tokens.join("."));
        (query, any::<bool>()).prop_map(|(query, open)| match (query.as_str(), open) {
            ("", _) => ">".to_owned(),
            (_, true) => format!("{query}.>"),
            (_, false) => query,
        })
    }

    proptest! {
        #[test]
        fn answers_are_those_of_comparing_all(
            all in prop::collection::vec(pattern(), 0..8), asked in pattern()
        ) {
            let mut patterns = PatternTrie::default();
            for (node_index, pattern) in all.iter().enumerate() {
                patterns.insert(pattern, node_index);
            }
            let mut budget = SearchBudget::new(10_000);
            let found = patterns.covering(&asked, &mut budget).expect("enough effort");
            let any_covers = all.iter().any(|one| covers(one.as_bytes(), asked.as_bytes()));
            prop_assert_eq!(!found.is_empty(), any_covers);
            for node_index in found {
                prop_assert!(covers(all[*node_index].as_bytes(), asked.as_bytes()));
            }
            let mut found: Vec<usize> = patterns
                .overlapping(asked.as_bytes(), &mut budget)
                .expect("enough effort")
                .into_iter()
                .copied()
                .collect();
            found.sort_unstable();
            let expected: Vec<usize> = (0..all.len())
                .filter(|node_index| intersection(all[*node_index].as_bytes(), asked.as_bytes()).is_some())
                .collect();
            prop_assert_eq!(found, expected);
            for (node_index, pattern) in all.iter().enumerate() {
                prop_assert!(patterns.get(pattern).contains(&node_index));
            }
        }
    }

    #[test]
    fn effort_is_bounded_and_depth_is_not() {
        let long = vec!["a"; 30_000].join(".");
        let mut patterns = PatternTrie::default();
        patterns.insert(&long, ());
        let mut budget = SearchBudget::new(70_000);
        assert_eq!(patterns.covering(&long, &mut budget), Ok(&[()][..]));
        assert_eq!(
            patterns
                .overlapping(b">", &mut budget)
                .map(|found| found.len()),
            Ok(1)
        );
        assert_eq!(patterns.covering(&long, &mut budget), Err(Exhausted));
    }
}
