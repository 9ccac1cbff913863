//! What service managers and probes hear during a start.
