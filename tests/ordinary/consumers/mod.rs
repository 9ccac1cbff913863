//! What consumers deliver, and what they remember.
