//! Tests for the published security advisories of NATS.
//!
//! Each advisory that affects a feature of Trunkline has a test, usually named after it. The tests
//! also run against nats-server 2.15.1, except those marked with †. Paths are relative to `tests`,
//! unless they start with `src`.
//!
//! - CVE-2020-26149: no log or monitoring page shows unknown fields of `CONNECT`. In
//!   `advisories/monitor.rs` †.
//! - CVE-2020-28466, CVE-2022-42709: imports that form a cycle are rejected. In
//!   `advisories/accounts.rs`.
//! - CVE-2020-26521, 2026-23: a malformed token or key is rejected. In
//!   `src/accounts/claims/tests.rs` †, the fuzz target `tokens` †.
//! - CVE-2020-26892: expiry and revocation close connected clients. In `logins/token_logins.rs`,
//!   `logins/token_updates.rs`.
//! - CVE-2022-28357: only an account's public key is used as a file name. In `logins/resolvers.rs`
//!   †.
//! - 2023-02 (CVE-2023-46129): a callout is encrypted with the real keys. In
//!   `logins/auth_callout.rs` `requests_and_responses_are_encrypted`.
//! - 2026-02, 2026-11: a WebSocket cannot make the server inflate or buffer much data before login.
//!   In `hostile/websocket_frames.rs` †.
//! - 2026-03, 2026-27: a frame's length is checked; a disabled path does not exist. In
//!   `websocket/conformance.rs`, `websocket/mod.rs`.
//! - CVE-2021-32026: flags and the configuration file produce the same TLS settings. In
//!   `advisories/certificates.rs`.
//! - CVE-2022-24450: no field of `CONNECT` moves a client into an account. In
//!   `advisories/login.rs`.
//! - CVE-2022-29946, 2026-17: a `deny` applies at delivery, with and without queue groups, wherever
//!   it overlaps a subscription. In `advisories/permissions.rs`.
//! - CVE-2022-26652: account and stream names cannot reach a file outside the store. In
//!   `advisories/jetstream.rs` †.
//! - CVE-2022-42708: any number in a JetStream request is handled safely. In
//!   `advisories/jetstream.rs`.
//! - 2023-01 (CVE-2023-47090): an `accounts` block with only the system account does not turn off
//!   authentication. In `advisories/login.rs`.
//! - 2025-01 (CVE-2025-30215): no request reaches the streams of another account. In
//!   `advisories/jetstream.rs`.
//! - 2026-08, 2026-09 (CVE-2026-33246, CVE-2026-33223): a `Nats-Request-Info` set by a client or a
//!   leaf node is removed from requests to another account. In `advisories/accounts.rs`,
//!   `advisories/leaf_nodes.rs`.
//! - 2026-12 (CVE-2026-33222): a request acts on the stream that its subject names, whatever its
//!   body says. In `advisories/jetstream.rs`.
//! - 2026-13 (CVE-2026-33248): a distinguished name must match as a whole, and only the client's
//!   own certificate counts. In `advisories/certificates.rs`, `core/tls/tls_client_certificates.rs`
//!   `an_unreadable_certificate_is_not_replaced_by_the_next`.
//! - 2026-14 (CVE-2026-33247): no monitoring page or log line shows secrets from the command line,
//!   the environment or the configuration file. In `advisories/monitor.rs` †.
//! - 2026-15, 2026-20 (CVE-2026-33249): a trace goes only to subjects that its publisher, or its
//!   leaf node, may publish to. In `advisories/permissions.rs`, `advisories/leaf_nodes.rs`.
//! - 2026-04, 2026-10, 2026-19 (CVE-2026-29785, CVE-2026-33218): the steps of a leaf node handshake
//!   are handled safely in any order. In `advisories/leaf_nodes.rs` †.
//! - 2026-16: `no_auth_user` does not apply to server-to-server ports, and nothing takes effect
//!   there before login. In `links/routes/hostile.rs` `nothing_counts_before_the_login_of_a_server`
//!   †, `advisories/leaf_nodes.rs`.
//! - 2026-18: a queue group rule does not override a plain `deny`. In `advisories/permissions.rs`.
//! - 2026-22: a client's subject cannot alter the arguments of a protocol line sent to another
//!   server. In `links/routes/hostile.rs` `no_word_of_a_client_breaks_a_link` †,
//!   `advisories/leaf_nodes.rs` †.
//! - 2026-05, 2026-06, 2026-07 (CVE-2026-33216, CVE-2026-33215, CVE-2026-33217): an MQTT password
//!   is never shown; a client id cannot open another id's session, and a session never exceeds the
//!   user's permissions; permissions also cover `$MQTT.`. In `advisories/mqtt.rs` †.
//! - 2026-21, 2026-22, 2026-25, 2026-26, 2026-27: MQTT buffers little data before login; no filter
//!   breaks a link; `deny` applies to retained and queued messages; `/mqtt` is 404 while MQTT is
//!   disabled. In `advisories/mqtt.rs` †, `websocket/mod.rs`.
//! - 2026-24: a first operation other than `CONNECT` does not bypass connection types and proxies.
//!   In `advisories/login.rs`.
//! - 2026-28: offsets and limits of any size are handled safely, on monitoring pages and in `$SYS`.
//!   In `advisories/monitor.rs`, `advisories/jetstream.rs`.
//! - fixed in 2.15.2: queue group weights from other servers are never expanded into lists. In
//!   `links/routes/hostile.rs` `huge_queue_weights_cost_nothing` †, `advisories/leaf_nodes.rs` †.
//! - fixed in 2.15.2: a leaf node's permissions apply to `$MQTT.` too. In
//!   `advisories/leaf_nodes.rs` †.
//!
//! nats-server 2.15.1 lets a client forge the `Nats-Request-Info` header by spelling it
//! differently, and writes unknown `CONNECT` fields to its trace log. Trunkline does neither. The
//! other fixes in nats-server 2.15.2 concern features that Trunkline does not have.

/// Makes tests with one and two shards from functions that take a launch.
macro_rules! here {
    ($($advisory:ident),+ $(,)?) => {$(
        mod $advisory {
            use crate::support::Launch;
            #[test]
            fn on_1_shard() {
                super::$advisory(Launch::trunkline(1));
            }
            #[test]
            fn on_2_shards() {
                super::$advisory(Launch::trunkline(2));
            }
        }
    )+};
}

/// The same, and also for `nats-server`.
macro_rules! on_both_servers {
    ($($advisory:ident),+ $(,)?) => {$(
        mod $advisory {
            use crate::support::Launch;
            #[test]
            fn on_1_shard() {
                super::$advisory(Launch::trunkline(1));
            }
            #[test]
            fn on_2_shards() {
                super::$advisory(Launch::trunkline(2));
            }
            #[test]
            fn on_nats_server() {
                super::$advisory(Launch::nats_server().expect("nats-server is installed"));
            }
        }
    )+};
}

mod accounts;
mod certificates;
mod jetstream;
mod leaf_nodes;
mod login;
mod monitor;
mod mqtt;
mod permissions;
