//! The names and bytes that agents, session stores and their logs have in common.
//!
//! | file | what |
//! |---|---|
//! | `channel` | frames: a stream of bytes in each direction, which notices a loss |
//! | `records` | the messages of agents and stores, and the changes of a session in the log |
//! | `lease` | an agent's copy of the filters that have queues |
//! | `layout` | which of several stores has a topic or a packet identifier |
//! | `stream` | the stream of a store, and the names of its messages and states |
//! | `addressees` | the header that limits a message to some shared subscriptions |
//! | `reassembly` | long messages between stores, which travel in parts |

pub(crate) mod addressees;
pub mod channel;
pub mod layout;
pub mod lease;
pub(crate) mod reassembly;
pub mod records;
pub(crate) mod stream;
