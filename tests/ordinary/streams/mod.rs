//! What streams store, refuse and publish again.
