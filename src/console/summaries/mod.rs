//! Short summaries of what only this server knows, one page each.
//!
//! | file | what |
//! |---|---|
//! | `lists` | subjects, accounts, slow consumers |
//! | `cluster`, `edges`, `replicas`, `streams` | links and streams, for scripts |

pub(super) mod cluster;
pub(super) mod edges;
pub(super) mod lists;
pub(super) mod replicas;
pub(super) mod streams;
