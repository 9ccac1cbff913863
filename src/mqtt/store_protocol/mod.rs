//! The names and wire formats shared by agents, session stores and their logs. A session store
//! keeps an account's MQTT sessions in a stream. An agent acts for the account's MQTT clients on
//! one shard.
//!
//! `$MQTT.TL.`, `$MQTT.msgs.` and `$MQTT.rmsgs.` are reserved. No client's publish, reply subject
//! or mapping can reach them, and no stream's `republish`, deliver subject or dead letter. A
//! configured import can, and so can a client of a linked nats-server.
//!
//! | file | contents |
//! |---|---|
//! | `channel` | frames: a bidirectional byte stream that detects loss |
//! | `records` | the messages of agents and stores, and a session's changes in the log |
//! | `lease` | an agent's copy of the filters that have queues |
//! | `layout` | maps topics and packet identifiers to stores |
//! | `stream_schema` | a store's stream, and the names of its messages and states |
//! | `share_header` | the header that restricts a message to certain shared subscriptions |
//! | `peer_fragments` | reassembles fragmented messages between stores |

pub mod channel;
pub mod layout;
pub mod lease;
pub(crate) mod peer_fragments;
pub mod records;
pub(crate) mod share_header;
pub(crate) mod stream_schema;
