//! Connections are placed on shards and move between them, and shards share the cores.

mod connections_are_packed;
mod connections_are_spread;
mod connections_move_unnoticed;
mod idle_shards_cost_nothing;
mod shards_leave_busy_cores;
mod spins_end_with_work;
