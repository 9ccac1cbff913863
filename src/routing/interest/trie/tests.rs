//! Tests of the bound on walk length: it is exact after every change, and low for typical patterns.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeSet;
use trunkline_base::ids::AccountId;

const LAYER: Layer = Layer::clients(AccountId::GLOBAL);

fn pattern(text: &str) -> Pattern<'_> {
    Pattern::new(text.as_bytes()).expect("valid")
}

fn trie_of(patterns: impl IntoIterator<Item = String>) -> Trie {
    let mut trie = Trie::new(5);
    for (id, text) in (0..).zip(patterns) {
        trie.insert(LAYER, pattern(&text), id);
    }
    trie
}

/// The patterns that the walk has found, and the number of nodes that it has visited.
fn walk(trie: &Trie, subject: &str) -> (Vec<PatternId>, u64) {
    let mut walk = Walk::default();
    let mut found = Vec::new();
    let subject = Subject::new(subject.as_bytes()).expect("valid");
    trie.matches(LAYER, subject, &mut walk, &mut found);
    found.sort_unstable();
    (found, walk.visited)
}

impl Trie {
    /// The definition of `visits`, for comparison.
    fn visits_from(&self, at: u32) -> u32 {
        let children = self.nodes.iter().filter(|(_, node)| node.parent == at);
        let mut behind_star = 0;
        let mut literal = 0;
        for (child, node) in children {
            if node.is_star() {
                behind_star = self.visits_from(child);
            } else {
                literal = literal.max(self.visits_from(child));
            }
        }
        1 + behind_star + literal
    }
}

fn some_pattern() -> impl Strategy<Value = String> {
    let token = prop::sample::select(vec!["a", "b", "long-enough-for-the-heap", "*", "*"]);
    let tokens = prop::collection::vec(token, 1..6);
    (tokens, any::<bool>()).prop_map(|(tokens, open)| {
        let end = if open { ".>" } else { ".*" };
        tokens.join(".") + end
    })
}

proptest! {
    /// As patterns are added and removed, the bound equals its definition, no walk exceeds it, and
    /// a new pattern raises it by at most its token count.
    #[test]
    fn the_longest_walk_is_known(
        patterns in prop::collection::vec((any::<bool>(), some_pattern()), 1..80),
        subject in "(a|b|c)(\\.(a|b|c)){0,6}",
    ) {
        let mut trie = Trie::new(5);
        let mut present = BTreeSet::new();
        for (comes, text) in patterns {
            let before = trie.visits_max(LAYER);
            if comes && present.insert(text.clone()) {
                trie.insert(LAYER, pattern(&text), 1);
                prop_assert!(trie.visits_max(LAYER) <= before.max(1) + pattern(&text).tokens().count());
            } else if !comes && present.remove(&text) {
                trie.remove(LAYER, pattern(&text));
            }
            let root = trie.root(LAYER);
            let expected = if root == NONE { 0 } else { trie.visits_from(root) };
            prop_assert_eq!(trie.visits_max(LAYER), expected as usize);
            prop_assert!(walk(&trie, &subject).1 <= u64::from(expected));
        }
        for text in present {
            trie.remove(LAYER, pattern(&text));
        }
        prop_assert!(trie.is_empty());
    }
}

/// All combinations of `a` and `*`.
fn opposed(depth: u32) -> impl Iterator<Item = String> {
    (0..1u32 << depth).map(move |bits| {
        let tokens = (0..depth).map(|at| if bits >> at & 1 == 0 { "a" } else { "*" });
        tokens.collect::<Vec<_>>().join(".") + ".>"
    })
}

#[test]
fn the_worst_walk_visits_what_was_foretold() {
    let trie = trie_of(opposed(8));
    assert_eq!(trie.visits_max(LAYER), (1 << 9) - 1);
    let (found, visited) = walk(&trie, "a.a.a.a.a.a.a.a.a");
    assert_eq!((found.len(), visited), (256, (1 << 9) - 1));
}

#[test]
fn usual_sets_of_patterns_make_short_walks() {
    let devices = (0..100_000).map(|id| format!("device.{id}.*"));
    assert_eq!(trie_of(devices).visits_max(LAYER), 4);
    let events = (0..1000).flat_map(|id| {
        let of = |end: &str| format!("event.{id}.{end}");
        let by_kind = format!("event.*.kind{id}.>");
        [of("*.created"), of("eu.>"), of("*.*.*"), of(">"), by_kind]
    });
    assert!(trie_of(events).visits_max(LAYER) < 20);
    let tails = (0..1000).map(|id| format!("{}>", format!("t{id}.").repeat(id % 9 + 1)));
    assert!(trie_of(tails).visits_max(LAYER) < 20);
    let inboxes = (0..10_000).map(|id| format!("_INBOX.{id}.*"));
    assert_eq!(trie_of(inboxes).visits_max(LAYER), 4);
}

#[test]
fn the_deepest_subject_is_no_danger_to_the_stack() {
    let deep = vec!["a"; 32_000].join(".");
    let trie = trie_of([format!("{deep}.*"), format!("{deep}.>")]);
    let (found, visited) = walk(&trie, &format!("{deep}.b"));
    assert_eq!((found, visited), (vec![0, 1], 32_002));
    let mut trie = trie;
    trie.remove(LAYER, pattern(&format!("{deep}.>")));
    trie.remove(LAYER, pattern(&format!("{deep}.*")));
    assert!(trie.is_empty());
}
