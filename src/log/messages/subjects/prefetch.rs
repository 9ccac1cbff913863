//! Prefetches trie nodes into the CPU cache, by walking the trie for several subjects in lockstep.
//! *Hot path.*

use super::{NONE, SubjectId, Subjects, edge_hash, tokens};
use std::hint::black_box;

/// Maximum prefetch depth. Deeper tokens are left to the actual lookup.
const DEPTH_MAX: usize = 12;

impl Subjects {
    /// Touches the edges and nodes of several subjects, level by level. Returns their ids. An id
    /// may be wrong, because only hashes are compared.
    pub(in crate::messages) fn prefetch<const N: usize>(
        &self,
        mut names: [&[u8]; N],
    ) -> [SubjectId; N] {
        let mut node_ids = [NONE; N];
        for _ in 0..DEPTH_MAX {
            if names.iter().all(|name| name.is_empty()) {
                break;
            }

            // For each name with tokens left: the hash of its edge, and whether its token is long.
            let mut edges = [None; N];
            for ((edge, name), parent) in edges.iter_mut().zip(&mut names).zip(node_ids) {
                if !name.is_empty() {
                    let end = name.iter().position(|byte| *byte == b'.');
                    let (token, rest) = name.split_at(end.unwrap_or(name.len()));
                    let hash = edge_hash(parent, self.hasher.hash_bytes(token));
                    *edge = Some((hash, tokens::extra_bytes(token) > 0));
                    *name = rest.get(1..).unwrap_or_default();
                }
            }

            // Look up each edge by its hash alone. Comparing tokens would stall on the node.
            for (edge, node_id) in edges.iter().zip(&mut node_ids) {
                if let Some((hash, _)) = edge {
                    *node_id = self.edges.find(*hash, |_| true).unwrap_or(NONE);
                }
            }

            // Touch each node, and its token if that is stored outside the node.
            for ((edge, name), node_id) in edges.iter().zip(&mut names).zip(node_ids) {
                match (edge, self.nodes.get(node_id)) {
                    (Some((_, true)), Some(node)) => {
                        black_box(self.tokens.bytes(&node.token).last().copied());
                    }
                    (_, Some(node)) => {
                        black_box(node.parent);
                    }
                    (_, None) => *name = &[],
                }
            }
        }
        node_ids.map(SubjectId)
    }
}
