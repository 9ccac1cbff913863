//! Messages reach the right subscriptions, whole and in order, on any shard.

mod cause_before_effect;
mod large_payloads_arrive_whole;
mod many_subscriptions_come_and_go;
mod order;
mod queue_group_one_copy;
mod runs_of_messages;
mod streams_of_large_messages_flow;
mod stress;
mod subjects_of_extreme_shape;
mod subscribe_then_flush;
mod subscriptions_beyond_limits;
