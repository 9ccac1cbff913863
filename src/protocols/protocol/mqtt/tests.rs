//! Tests of packets, topics and envelopes.
