//! Publishers that are too fast, and subscribers that are too slow.

mod flooding_publisher_is_slowed_not_buffered;
mod rate_limits;
mod slow_consumer_beside_healthy;
mod slow_consumer_is_explained;
mod slow_consumer_pending;
mod slow_consumer_policies;
mod slow_consumer_write_deadline;
