//! Byte stages between a socket and its session. They transform bytes without interpreting the
//! application protocol. Sans-IO.
//!
//! A connection whose listener has no stages, such as TLS or a PROXY header, bypasses this module.
//! All others start with a [`handshake::Handshake`]. The session then runs either behind TLS or
//! without any stage.
//!
//! | file | contents |
//! |---|---|
//! | [`listener`] | which stages a listener's connections have |
//! | [`stages`] | the ordered stages of one connection; add new stages there |
//! | [`handshake`] | everything that precedes the session |
//! | [`proxy`] | the header that a load balancer prepends to a connection |
//! | [`tls`] | certificates, TLS handshakes, records |
//! | [`websocket`] | the WebSocket upgrade, frames, compression |
//! | `s2` | compression of connections between servers |

pub mod handshake;
pub mod listener;
pub mod proxy;
pub mod s2;
pub mod stages;
pub mod tls;
pub mod websocket;
