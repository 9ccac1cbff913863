//! The sessions of nats-server, as states of the keeper's log.
