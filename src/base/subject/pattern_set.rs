//! A set of patterns, each of which applies to all subscriptions or to one queue group. Permissions
//! are built from such sets. A set is queried once for each new subject of a connection, and for
//! each new lookup result in `interest`.
//!
//! Unlike the other pattern tries, this one is built at login and never removes a pattern, so it
//! needs no owners, counts or free lists.
//!
//! The set is a trie of tokens. The rules for queue groups are nats-server's (`client.go`). A login
//! may bring tens of thousands of tokens, so nodes have no allocations of their own: all tokens
//! share one buffer and one hash table.
//!
//! A set does not know whether its members (its patterns) allow or deny.

use super::covers;
use crate::budget::cost;
use crate::keyed::KeyedHasher;
use hashbrown::HashTable;
use std::hash::BuildHasher;

/// The prefix of an MQTT shared subscription, and of its queue group if the filter has a wildcard:
/// `$share/NAME/PATTERN`. Permissions refer to such a group as `NAME`.
pub const SHARE_PREFIX: &[u8] = b"$share/";

/// Returns the name by which permissions refer to a queue group.
fn group_name(queue: &[u8]) -> &[u8] {
    let shared = queue.strip_prefix(SHARE_PREFIX);
    let name = shared.and_then(|rest| Some(&rest[..memchr::memchr(b'/', rest)?]));
    name.filter(|name| !name.is_empty()).unwrap_or(queue)
}

/// Patterns, with or without a queue group.
#[derive(Clone, Debug)]
pub struct PatternSet {
    /// The root is at index 0.
    nodes: Vec<Node>,
    /// Literal edges, keyed by parent node and token.
    literals: HashTable<LiteralEdge>,
    tokens: Vec<u8>,
    hasher: KeyedHasher,
    /// Lists of queue group names.
    queue_lists: Vec<Vec<Box<[u8]>>>,
    /// The token count of the longest pattern.
    depth: usize,
    /// Number of nodes at which a search can branch.
    forks: usize,
    queue_name_count: usize,
}

#[derive(Clone, Debug, Default)]
struct Node {
    has_literals: bool,
    /// The node for `*`.
    star: Option<u32>,
    /// Patterns that end here.
    exact: Members,
    /// Patterns that end in a `>` after this node.
    open_ended: Members,
}

/// A trie edge labelled with a literal token.
#[derive(Clone, Debug)]
struct LiteralEdge {
    parent: u32,
    node: u32,
    /// The token's range in `tokens`.
    start: u32,
    end: u32,
}

/// The patterns that end at one place in the trie. `has_plain` means that one of them has no queue
/// group.
#[derive(Clone, Copy, Debug, Default)]
struct Members {
    has_plain: bool,
    /// The index of the members' queue group list in `queue_lists`.
    queue_list: Option<u32>,
}

/// How a `>` in a query is interpreted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WildcardMeaning {
    /// A token like any other: `foo.*` matches `foo.>`.
    Subject,
    /// A wildcard: `foo.*` does not cover `foo.>`.
    Pattern,
}

/// The kinds of members that match a query for one queue group.
#[derive(Default)]
struct Hits {
    has_plain: bool,
    has_queues: bool,
    matches_queue: bool,
}

impl Default for PatternSet {
    fn default() -> PatternSet {
        PatternSet {
            nodes: vec![Node::default()],
            literals: HashTable::new(),
            tokens: Vec::new(),
            hasher: KeyedHasher::default(),
            queue_lists: Vec::new(),
            depth: 0,
            forks: 0,
            queue_name_count: 0,
        }
    }
}

impl PatternSet {
    /// Creates an empty set with capacity for `patterns` patterns that add one token each. Growing
    /// the table would rehash all tokens.
    pub fn with_capacity(patterns: usize) -> PatternSet {
        let mut set = PatternSet {
            literals: HashTable::with_capacity(patterns + patterns / 16),
            ..PatternSet::default()
        };
        set.nodes.reserve(set.literals.capacity());
        set
    }

    pub fn is_empty(&self) -> bool {
        let root = &self.nodes[0];
        self.nodes.len() == 1 && !root.open_ended.has_plain && root.open_ended.queue_list.is_none()
    }

    /// The number of nodes and queue group names.
    pub fn size(&self) -> usize {
        self.nodes.len() + self.queue_name_count
    }

    /// An upper bound on the steps that one query takes.
    pub fn cost(&self) -> usize {
        let visits = self.nodes.len().min((1 + self.forks) * self.depth);
        (visits + self.queue_name_count) * cost::NODE
    }

    /// Adds a pattern. A non-empty `queue` restricts it to that queue group.
    pub fn insert(&mut self, pattern: super::Pattern<'_>, queue: &[u8]) {
        let mut node_id = 0;
        let mut is_open_ended = false;
        self.depth = self.depth.max(pattern.token_count());

        // Walk down to the pattern's node, and add the nodes that are missing.
        for token in pattern.tokens() {
            let parent = node_id as usize;
            let was_fork = self.nodes[node_id as usize].is_fork();
            match token {
                b">" => is_open_ended = true,
                b"*" => {
                    node_id = self.nodes[parent].star.unwrap_or_else(|| self.add_node());
                    self.nodes[parent].star = Some(node_id);
                }
                _ => {
                    let existing = self.literal_child(node_id, token);
                    node_id = existing.unwrap_or_else(|| self.add_literal(node_id, token));
                }
            }
            self.forks += usize::from(!was_fork && self.nodes[parent].is_fork());
        }

        let node = &mut self.nodes[node_id as usize];
        let members = if is_open_ended {
            &mut node.open_ended
        } else {
            &mut node.exact
        };
        if queue.is_empty() {
            members.has_plain = true;
        } else {
            let list = *members.queue_list.get_or_insert_with(|| {
                self.queue_lists.push(Vec::new());
                to_u32(self.queue_lists.len() - 1)
            });
            self.queue_lists[list as usize].push(queue.into());
            self.queue_name_count += 1;
        }
    }

    /// Whether a member matches `subject` for a subscription in `queue`, or for a plain one if that
    /// is empty. Members without a queue group match for all subscriptions. A subject with an empty
    /// token never matches.
    pub fn matches(&self, subject: &[u8], queue: &[u8]) -> bool {
        let hits = self.hits(subject, queue, WildcardMeaning::Subject);
        hits.has_plain || hits.matches_queue
    }

    /// Whether a member covers all subjects of `pattern` for a subscription in `queue`, or for a
    /// plain one if `queue` is empty. For a queue subscription, members without a queue group are
    /// ignored if any member with a queue group covers the pattern.
    pub fn covers(&self, pattern: &[u8], queue: &[u8]) -> bool {
        let hits = self.hits(pattern, queue, WildcardMeaning::Pattern);
        if queue.is_empty() || !hits.has_queues {
            hits.has_plain
        } else {
            hits.matches_queue
        }
    }

    fn add_node(&mut self) -> u32 {
        self.nodes.push(Node::default());
        to_u32(self.nodes.len() - 1)
    }

    fn add_literal(&mut self, parent: u32, token: &[u8]) -> u32 {
        let node = self.add_node();
        let start = to_u32(self.tokens.len());
        self.nodes[parent as usize].has_literals = true;
        self.tokens.extend_from_slice(token);
        let literal = LiteralEdge {
            parent,
            node,
            start,
            end: to_u32(self.tokens.len()),
        };
        let hash = |literal: &LiteralEdge| self.hasher.hash_one(literal.key(&self.tokens));
        self.literals.insert_unique(hash(&literal), literal, hash);
        node
    }

    /// The node that `token` leads to from `parent`.
    fn literal_child(&self, parent: u32, token: &[u8]) -> Option<u32> {
        if !self.nodes[parent as usize].has_literals {
            return None;
        }
        let key = (parent, token);
        let is_match = |literal: &LiteralEdge| literal.key(&self.tokens) == key;
        Some(
            self.literals
                .find(self.hasher.hash_one(key), is_match)?
                .node,
        )
    }

    fn hits(&self, bytes: &[u8], queue: &[u8], wildcards: WildcardMeaning) -> Hits {
        let mut hits = Hits::default();
        let queue = group_name(queue);
        if !super::has_no_empty_token(bytes) {
            return hits;
        }

        // Nodes to visit, each with the rest of the subject; `None` is the end.
        let mut stack: Vec<(u32, Option<&[u8]>)> = vec![(0, Some(bytes))];
        while let Some((node_id, rest)) = stack.pop() {
            let node = &self.nodes[node_id as usize];
            let Some(rest) = rest else {
                hits.add(node.exact, &self.queue_lists, queue);
                continue;
            };
            hits.add(node.open_ended, &self.queue_lists, queue);

            let (token, rest) = match memchr::memchr(b'.', rest) {
                Some(dot) => (&rest[..dot], Some(&rest[dot + 1..])),
                None => (rest, None),
            };
            if let Some(next) = node.star
                && (wildcards == WildcardMeaning::Subject || token != b">")
            {
                stack.push((next, rest));
            }
            if let Some(next) = self.literal_child(node_id, token) {
                stack.push((next, rest));
            }
        }
        hits
    }
}

impl Node {
    fn is_fork(&self) -> bool {
        self.star.is_some() && self.has_literals
    }
}

impl LiteralEdge {
    fn key<'a>(&self, tokens: &'a [u8]) -> (u32, &'a [u8]) {
        (self.parent, &tokens[self.start as usize..self.end as usize])
    }
}

fn to_u32(count: usize) -> u32 {
    u32::try_from(count).expect("the permissions of a user are far below 4 GiB")
}

impl Hits {
    fn add(&mut self, members: Members, lists: &[Vec<Box<[u8]>>], queue: &[u8]) {
        self.has_plain |= members.has_plain;
        self.has_queues |= members.queue_list.is_some();
        if !queue.is_empty()
            && let Some(list) = members.queue_list
        {
            // A group name in a rule may be a pattern. Try an exact match first.
            self.matches_queue |= lists[list as usize]
                .iter()
                .any(|name| **name == *queue || covers_queue(name, queue));
        }
    }
}

/// Whether a rule's queue group pattern covers a subscription's queue name. A client may choose any
/// name, and an empty token in it matches no token of the rule.
fn covers_queue(rule: &[u8], queue: &[u8]) -> bool {
    let open_end = super::tokens(rule).position(|token| token == b">");
    let mut compared =
        super::tokens(queue).take(open_end.map_or(usize::MAX, |position| position + 1));
    covers(rule, queue) && compared.all(|token| !token.is_empty())
}

#[cfg(test)]
mod tests {
    use super::super::Pattern;
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_empty_token_of_a_queue_name_matches_no_wildcard() {
        assert!(covers_queue(b"a.*.b", b"a.x.b") && covers_queue(b"a.>", b"a.x..b"));
        assert!(!covers_queue(b"*", b""));
        assert!(!covers_queue(b"a.*.b", b"a..b"));
        assert!(!covers_queue(b"a.>", b"a."));
    }

    fn set(members: &[(&str, &str)]) -> PatternSet {
        let mut set = PatternSet::default();
        for (pattern, queue) in members {
            let pattern = Pattern::new(pattern.as_bytes()).expect("a pattern");
            set.insert(pattern, queue.as_bytes());
        }
        set
    }

    #[test]
    fn a_pattern_matches_subjects_and_covers_patterns() {
        let set = set(&[("foo.*", ""), ("bar.>", ""), ("baz", "")]);
        for (asked, matches, covers) in [
            ("foo.a", true, true),
            ("foo.*", true, true),
            ("foo.>", true, false),
            ("foo", false, false),
            ("foo.a.b", false, false),
            ("bar", false, false),
            ("bar.a.b", true, true),
            ("bar.>", true, true),
            ("bar.*", true, true),
            ("baz", true, true),
            ("*", false, false),
            (">", false, false),
            ("bar..a", false, false),
            ("bar.", false, false),
            ("", false, false),
        ] {
            assert_eq!(set.matches(asked.as_bytes(), b""), matches, "{asked}");
            assert_eq!(set.covers(asked.as_bytes(), b""), covers, "{asked}");
        }
    }

    #[test]
    fn queue_groups_are_asked_for_by_name() {
        let set = set(&[
            ("foo", ""),
            ("foo", "v1"),
            ("bar", "v1"),
            ("baz", "*.prod"),
            ("qux", ""),
        ]);
        for (asked, queue, matches, covers) in [
            ("foo", "", true, true),
            ("foo", "v1", true, true),
            ("foo", "v2", true, false),
            ("bar", "", false, false),
            ("bar", "v1", true, true),
            ("bar", "v2", false, false),
            ("baz", "eu.prod", true, true),
            ("baz", "*.prod", true, true),
            ("baz", "eu.test", false, false),
            ("qux", "v2", true, true),
        ] {
            let subject = asked.as_bytes();
            let name = queue.as_bytes();
            assert_eq!(set.matches(subject, name), matches, "{asked} {queue}");
            assert_eq!(set.covers(subject, name), covers, "{asked} {queue}");
        }
    }

    #[test]
    fn an_empty_set_is_recognised() {
        assert!(PatternSet::default().is_empty());
        for member in [(">", ""), (">", "q"), ("a", ""), ("*", "")] {
            assert!(!set(&[member]).is_empty(), "{member:?}");
        }
    }

    /// A naive reference implementation.
    struct Model(Vec<(String, String)>);

    impl Model {
        fn hits(&self, asked: &str, queue: &str, as_pattern: bool) -> (bool, bool, bool) {
            let is_hit = |(pattern, _): &&(String, String)| {
                let pattern = pattern.as_str();
                let pattern: Vec<_> = pattern.split('.').collect();
                let asked: Vec<_> = asked.split('.').collect();
                let fits = |(index, token): (usize, &&str)| match *token {
                    ">" => asked.len() > index,
                    "*" => asked
                        .get(index)
                        .is_some_and(|asked| !as_pattern || *asked != ">"),
                    literal => asked.get(index) == Some(&literal),
                };
                let is_open = pattern.last() == Some(&">");
                pattern.iter().enumerate().all(fits) && (is_open || pattern.len() == asked.len())
            };
            let hits: Vec<&(String, String)> = self.0.iter().filter(is_hit).collect();
            let own = |name: &str| name == queue || (name == "*" && !queue.is_empty());
            (
                hits.iter().any(|(_, name)| name.is_empty()),
                hits.iter().any(|(_, name)| !name.is_empty()),
                hits.iter()
                    .any(|(_, name)| !name.is_empty() && !queue.is_empty() && own(name)),
            )
        }
    }

    fn some_pattern() -> impl Strategy<Value = String> {
        let token = prop::sample::select(vec!["a", "b", "c", "*"]);
        (prop::collection::vec(token, 0..4), any::<bool>()).prop_map(|(mut tokens, open)| {
            if open || tokens.is_empty() {
                tokens.push(">");
            }
            tokens.join(".")
        })
    }

    proptest! {
        #[test]
        fn a_set_answers_like_a_list(
            members in prop::collection::vec((some_pattern(), prop::sample::select(vec!["", "", "q", "r", "*"])), 0..8),
            asked in some_pattern(),
            queue in prop::sample::select(vec!["", "q", "s"]),
        ) {
            let borrowed: Vec<(&str, &str)> = members.iter().map(|(p, q)| (p.as_str(), *q)).collect();
            let set = set(&borrowed);
            let model = Model(members.iter().map(|(p, q)| (p.clone(), (*q).to_owned())).collect());
            let (plain, _, own) = model.hits(&asked, queue, false);
            prop_assert_eq!(set.matches(asked.as_bytes(), queue.as_bytes()), plain || own);
            let (plain, has_queues, own) = model.hits(&asked, queue, true);
            let covers = if queue.is_empty() || !has_queues { plain } else { own };
            prop_assert_eq!(set.covers(asked.as_bytes(), queue.as_bytes()), covers);
            prop_assert_eq!(set.is_empty(), members.is_empty());
        }
    }
}
