//! The NATS client protocol: parses client operations and encodes server output. Does no I/O, and
//! has no knowledge of its callers.
//!
//! | file | contents |
//! |---|---|
//! | [`op`] | client operations |
//! | [`parser`] | parses bytes into operations |
//! | [`refused`] | describes invalid input for the log |
//! | [`message`] | a message in transit from publisher to subscribers |
//! | [`tail`] | writes a message's tail directly to its destination |
//! | [`publish_batch`] | consecutive messages, borrowed from the receive buffer |
//! | [`dialect`] | deliveries: `MSG` and `HMSG` |
//! | [`connect`] | the JSON of `CONNECT` |
//! | [`info`] | the JSON of `INFO` |
//! | [`headers`] | header blocks |
//! | [`sender`] | the header that identifies a message's publisher |
//! | [`reply`] | all other server lines: `PING`, `PONG`, `+OK` and `-ERR` |
//! | `route` | the protocol between the servers of a cluster |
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
