//! Byte stages between a socket and its session. They know bytes, not what the bytes mean. Sans-IO.
//!
//! A connection without stages never comes here: neither TLS nor a PROXY header is configured for
//! its listener. The others begin with a [`handshake::Handshake`]. Then the session follows, with
//! TLS in between or without any stage.
//!
//! | file | what |
//! |---|---|
//! | [`listener`] | which stages the connections of a listener have |
//! | [`stages`] | the stages of one connection, in their order: a new stage gets its slot there |
//! | [`handshake`] | what happens before a session begins |
//! | [`proxy`] | the header that a load balancer puts in front of a connection |
//! | [`tls`] | certificates, TLS handshakes, records |
//! | [`websocket`] | the request for a WebSocket, frames, compression |
//! | `s2` | compression of connections between servers |

pub mod handshake;
pub mod listener;
pub mod proxy;
pub mod s2;
pub mod stages;
pub mod tls;
pub mod websocket;
