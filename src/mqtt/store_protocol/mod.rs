//! The names and bytes that agents, session stores and their logs have in common.
//!
//! | file | what |
//! |---|---|
//! | `channel` | frames: a stream of bytes in each direction, which notices a loss |
//! | `records` | the messages of agents and stores, and the changes of a session in the log |
//! | `lease` | an agent's copy of the filters that have queues |
//! | `layout` | which of several stores has a topic or a packet identifier |
//! | `stream_schema` | the stream of a store, and the names of its messages and states |
//! | `share_header` | the header that limits a message to some shared subscriptions |
//! | `peer_fragments` | long messages between stores, which travel in parts |

pub mod channel;
pub mod layout;
pub mod lease;
pub(crate) mod peer_fragments;
pub mod records;
pub(crate) mod share_header;
pub(crate) mod stream_schema;
