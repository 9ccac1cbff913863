//! Attacks by hostile clients on a broker with two shards: one in each file of `tests/hostile`.
//! During an attack, bystanders on both shards measure their waiting times, and the broker's memory
//! is limited. Afterwards everything must be as before.
//!
//! `HOSTILE_SECONDS=30` sets the duration of each attack. `scripts/hostile-table` also runs the
//! attacks on nats-server, and prints a table of both.
//!
//! That script repeats a run if the whole machine stalled during the longest round trip.
//! `scripts/perf-job "" attacks` checks the timing. It fails if, in each of five attempts, an
//! attack adds more than 100 ms to the longest round trip or 50 ms to the median.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[path = "hostile/stage/mod.rs"]
mod stage;
mod support;

#[path = "hostile/absent_replies.rs"]
mod absent_replies;
#[path = "hostile/colliding_subjects.rs"]
mod colliding_subjects;
#[path = "hostile/connection_storms.rs"]
mod connection_storms;
#[path = "hostile/crowds_publish_at_once.rs"]
mod crowds_publish_at_once;
#[path = "hostile/deep_subjects.rs"]
mod deep_subjects;
#[path = "hostile/endless_consumers.rs"]
mod endless_consumers;
#[path = "hostile/error_floods.rs"]
mod error_floods;
#[path = "hostile/false_acknowledgements.rs"]
mod false_acknowledgements;
#[path = "hostile/fan_out.rs"]
mod fan_out;
#[path = "hostile/gateway_floods.rs"]
mod gateway_floods;
#[path = "hostile/half_http_heads.rs"]
mod half_http_heads;
#[path = "hostile/half_open_connections.rs"]
mod half_open_connections;
#[path = "hostile/half_payloads.rs"]
mod half_payloads;
#[path = "hostile/huge_headers.rs"]
mod huge_headers;
#[path = "hostile/import_loops.rs"]
mod import_loops;
#[path = "hostile/imports_of_many_accounts.rs"]
mod imports_of_many_accounts;
#[path = "hostile/key_updates.rs"]
mod key_updates;
#[path = "hostile/long_filters.rs"]
mod long_filters;
#[path = "hostile/malformed_stream_requests.rs"]
mod malformed_stream_requests;
#[path = "hostile/many_rules.rs"]
mod many_rules;
#[path = "hostile/new_subjects.rs"]
mod new_subjects;
#[path = "hostile/one_byte_at_a_time.rs"]
mod one_byte_at_a_time;
#[path = "hostile/one_byte_records.rs"]
mod one_byte_records;
#[path = "hostile/other_servers.rs"]
mod other_servers;
#[path = "hostile/overlapping_wildcards.rs"]
mod overlapping_wildcards;
#[path = "hostile/own_queue_members.rs"]
mod own_queue_members;
#[path = "hostile/page_floods.rs"]
mod page_floods;
#[path = "hostile/patterns_and_leave.rs"]
mod patterns_and_leave;
#[path = "hostile/ping_floods.rs"]
mod ping_floods;
#[path = "hostile/pull_requests.rs"]
mod pull_requests;
#[path = "hostile/queue_groups_get_messages.rs"]
mod queue_groups_get_messages;
#[path = "hostile/queue_groups_leave.rs"]
mod queue_groups_leave;
#[path = "hostile/remembered_replies.rs"]
mod remembered_replies;
#[path = "hostile/repeated_connects.rs"]
mod repeated_connects;
#[path = "hostile/reply_floods.rs"]
mod reply_floods;
#[path = "hostile/reply_subjects.rs"]
mod reply_subjects;
#[path = "hostile/silent_callouts.rs"]
mod silent_callouts;
#[path = "hostile/slow_consumers.rs"]
mod slow_consumers;
#[path = "hostile/slow_page_readers.rs"]
mod slow_page_readers;
#[path = "hostile/stream_filters.rs"]
mod stream_filters;
#[path = "hostile/stream_requests.rs"]
mod stream_requests;
#[path = "hostile/stream_searches.rs"]
mod stream_searches;
#[path = "hostile/stream_subjects.rs"]
mod stream_subjects;
#[path = "hostile/subscription_floods.rs"]
mod subscription_floods;
#[path = "hostile/system_requests.rs"]
mod system_requests;
#[path = "hostile/token_logins.rs"]
mod token_logins;
#[path = "hostile/trace_destinations.rs"]
mod trace_destinations;
#[path = "hostile/trace_events.rs"]
mod trace_events;
#[path = "hostile/trace_recipients.rs"]
mod trace_recipients;
#[path = "hostile/unfinished_handshakes.rs"]
mod unfinished_handshakes;
#[path = "hostile/unfinished_messages.rs"]
mod unfinished_messages;
#[path = "hostile/vanishing_responders.rs"]
mod vanishing_responders;
#[path = "hostile/vanishing_stream_readers.rs"]
mod vanishing_stream_readers;
#[path = "hostile/websocket_frames.rs"]
mod websocket_frames;
#[path = "hostile/wrong_logins.rs"]
mod wrong_logins;
