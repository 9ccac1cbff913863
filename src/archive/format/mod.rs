//! The object formats of an archive.
//!
//! | file | contents |
//! |---|---|
//! | [`names`] | object names, which suffice to plan a restore or a garbage collection |
//! | [`frames`] | the envelope: compression, and checksums or encryption |
//! | [`keys`] | the master key |
//! | [`points`] | the contents of manifests and deltas |
//! | [`bundles`] | the parts and index of a bundle |
//! | [`checkpoints`] | a server's record of what the bucket should contain |

pub mod bundles;
pub mod checkpoints;
pub mod frames;
pub mod keys;
pub mod names;
pub mod points;
