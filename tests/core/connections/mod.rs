//! Connections from their first byte to their end, and what they cost.

mod bystanders_are_unaffected;
mod connect_storm_leaves_nothing_behind;
mod first_ping;
mod half_closed_connections;
mod idle_connections_cost_little;
mod max_connections_is_global;
mod out_of_file_descriptors;
mod stale_connections;
