//! The NATS client protocol: parses the operations of clients, and writes what the server sends. It
//! does no I/O, and does not know its callers.
//!
//! | file | what is in it |
//! |---|---|
//! | [`op`] | the operations of a client |
//! | [`parser`] | from bytes to operations |
//! | [`refused`] | descriptions of invalid bytes for the log |
//! | [`message`] | a message between its publisher and its subscribers |
//! | [`tail`] | the end of a message, written straight to its destination |
//! | [`publish_batch`] | consecutive messages that stay in the bytes in which they came |
//! | [`dialect`] | deliveries: `MSG` and `HMSG` |
//! | [`connect`] | the JSON of `CONNECT` |
//! | [`info`] | the JSON of `INFO` |
//! | [`headers`] | header blocks |
//! | [`sender`] | the header that names the publisher of a message |
//! | [`reply`] | all other lines of the server: `PING`, `PONG`, `+OK` and `-ERR` |
//! | `route` | what the servers of a cluster say to each other |
//! | [`mqtt`] | MQTT 3.1.1 and 5 |

pub mod connect;
pub mod dialect;
pub mod headers;
pub mod info;
pub mod message;
pub mod mqtt;
pub mod op;
pub mod parser;
pub mod publish_batch;
pub mod refused;
pub mod reply;
pub mod route;
pub mod sender;
pub mod tail;

// Another path to the module, for code outside this repository.
#[doc(hidden)]
pub use publish_batch as train;
