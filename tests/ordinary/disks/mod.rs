//! Streams on disks that are full, damaged or failing.
