//! Limits of memory and processor time.
