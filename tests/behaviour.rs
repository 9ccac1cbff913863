//! Tests of Trunkline's promises on the real binary, with one, two and four shards. Each
//! requirement has a file in `tests/behaviour`.
//!
//! No test checks speed. Time limits are generous: they should catch a hanging broker, not a busy
//! machine.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[macro_use]
mod support;

#[path = "behaviour/actors.rs"]
mod actors;

#[path = "behaviour/accounts_stay_apart.rs"]
mod accounts_stay_apart;
#[path = "behaviour/acknowledged_messages_survive_a_kill.rs"]
mod acknowledged_messages_survive_a_kill;
#[path = "behaviour/auth_callout.rs"]
mod auth_callout;
#[path = "behaviour/bystanders_are_unaffected.rs"]
mod bystanders_are_unaffected;
#[path = "behaviour/cause_before_effect.rs"]
mod cause_before_effect;
#[path = "behaviour/connect_storm_leaves_nothing_behind.rs"]
mod connect_storm_leaves_nothing_behind;
#[path = "behaviour/connections_are_packed.rs"]
mod connections_are_packed;
#[path = "behaviour/connections_are_spread.rs"]
mod connections_are_spread;
#[path = "behaviour/connections_move_unnoticed.rs"]
mod connections_move_unnoticed;
#[path = "behaviour/earlier_stores_are_read.rs"]
mod earlier_stores_are_read;
#[path = "behaviour/first_ping.rs"]
mod first_ping;
#[path = "behaviour/flooding_publisher_is_slowed_not_buffered.rs"]
mod flooding_publisher_is_slowed_not_buffered;
#[path = "behaviour/half_closed_connections.rs"]
mod half_closed_connections;
#[path = "behaviour/hosts.rs"]
mod hosts;
#[path = "behaviour/http_gateway.rs"]
mod http_gateway;
#[path = "behaviour/idle_connections_cost_little.rs"]
mod idle_connections_cost_little;
#[path = "behaviour/lame_duck.rs"]
mod lame_duck;
#[path = "behaviour/large_payloads_arrive_whole.rs"]
mod large_payloads_arrive_whole;
#[path = "behaviour/log_goes_to_syslog.rs"]
mod log_goes_to_syslog;
#[path = "behaviour/log_is_reopened.rs"]
mod log_is_reopened;
#[path = "behaviour/log_is_rotated.rs"]
mod log_is_rotated;
#[path = "behaviour/log_lines_as_json.rs"]
mod log_lines_as_json;
#[path = "behaviour/log_lines_for_the_journal.rs"]
mod log_lines_for_the_journal;
#[path = "behaviour/log_on_a_full_disk.rs"]
mod log_on_a_full_disk;
#[path = "behaviour/log_quotes_invalid_input.rs"]
mod log_quotes_invalid_input;
#[path = "behaviour/many_subscriptions_come_and_go.rs"]
mod many_subscriptions_come_and_go;
#[path = "behaviour/max_connections_is_global.rs"]
mod max_connections_is_global;
#[path = "behaviour/nkey_logins.rs"]
mod nkey_logins;
#[path = "behaviour/order.rs"]
mod order;
#[path = "behaviour/ordinary_user.rs"]
mod ordinary_user;
#[path = "behaviour/out_of_file_descriptors.rs"]
mod out_of_file_descriptors;
#[path = "behaviour/password_checks_do_not_block.rs"]
mod password_checks_do_not_block;
#[path = "behaviour/permissions_are_explained.rs"]
mod permissions_are_explained;
#[path = "behaviour/proxy_protocol.rs"]
mod proxy_protocol;
#[path = "behaviour/purges_skip_far.rs"]
mod purges_skip_far;
#[path = "behaviour/queue_group_one_copy.rs"]
mod queue_group_one_copy;
#[path = "behaviour/reload_certificates.rs"]
mod reload_certificates;
#[path = "behaviour/reload_changes_users.rs"]
mod reload_changes_users;
#[path = "behaviour/reload_closes_removed_users.rs"]
mod reload_closes_removed_users;
#[path = "behaviour/reload_in_lame_duck.rs"]
mod reload_in_lame_duck;
#[path = "behaviour/reload_is_refused.rs"]
mod reload_is_refused;
#[path = "behaviour/reload_jetstream.rs"]
mod reload_jetstream;
#[path = "behaviour/reload_loses_nothing.rs"]
mod reload_loses_nothing;
#[path = "behaviour/reload_takes_effect.rs"]
mod reload_takes_effect;
#[path = "behaviour/repeated_errors_are_counted.rs"]
mod repeated_errors_are_counted;
#[path = "behaviour/reports_to_the_service_manager.rs"]
mod reports_to_the_service_manager;
#[path = "behaviour/resolvers.rs"]
mod resolvers;
#[path = "behaviour/restricted_systems.rs"]
mod restricted_systems;
#[path = "behaviour/runs_of_messages.rs"]
mod runs_of_messages;
#[path = "behaviour/shards_leave_busy_cores.rs"]
mod shards_leave_busy_cores;
#[path = "behaviour/signals_during_the_start.rs"]
mod signals_during_the_start;
#[path = "behaviour/silent_clients_are_closed.rs"]
mod silent_clients_are_closed;
#[path = "behaviour/slow_consumer_is_explained.rs"]
mod slow_consumer_is_explained;
#[path = "behaviour/slow_consumer_pending.rs"]
mod slow_consumer_pending;
#[path = "behaviour/slow_consumer_write_deadline.rs"]
mod slow_consumer_write_deadline;
#[path = "behaviour/spins_end_with_work.rs"]
mod spins_end_with_work;
#[path = "behaviour/stale_connections.rs"]
mod stale_connections;
#[path = "behaviour/start_refusals.rs"]
mod start_refusals;
#[path = "behaviour/stop_signals.rs"]
mod stop_signals;
#[path = "behaviour/store_directory_is_checked.rs"]
mod store_directory_is_checked;
#[path = "behaviour/streams_contain_service_requests.rs"]
mod streams_contain_service_requests;
#[path = "behaviour/streams_of_large_messages_flow.rs"]
mod streams_of_large_messages_flow;
#[path = "behaviour/stress.rs"]
mod stress;
#[path = "behaviour/subjects_of_extreme_shape.rs"]
mod subjects_of_extreme_shape;
#[path = "behaviour/subscribe_then_flush.rs"]
mod subscribe_then_flush;
#[path = "behaviour/subscriptions_beyond_limits.rs"]
mod subscriptions_beyond_limits;
#[path = "behaviour/tls_carries_everything.rs"]
mod tls_carries_everything;
#[path = "behaviour/tls_client_certificates.rs"]
mod tls_client_certificates;
#[path = "behaviour/tls_handshakes.rs"]
mod tls_handshakes;
#[path = "behaviour/tls_slow_consumer.rs"]
mod tls_slow_consumer;
#[path = "behaviour/token_logins.rs"]
mod token_logins;
#[path = "behaviour/token_updates.rs"]
mod token_updates;
#[path = "behaviour/trace_shows_both_directions.rs"]
mod trace_shows_both_directions;
#[path = "behaviour/unix_socket.rs"]
mod unix_socket;
#[path = "behaviour/users_keep_to_their_permissions.rs"]
mod users_keep_to_their_permissions;
