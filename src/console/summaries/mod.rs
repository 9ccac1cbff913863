//! Short summaries of this server's local state, one per endpoint.
//!
//! | file | contents |
//! |---|---|
//! | `lists` | subjects, accounts, slow consumers |
//! | `cluster`, `edges`, `replicas`, `streams` | links and streams, for scripts |

pub(super) mod cluster;
pub(super) mod edges;
pub(super) mod lists;
pub(super) mod replicas;
pub(super) mod streams;
