//! The objects of an archive.
//!
//! | file | what is in it |
//! |---|---|
//! | [`names`] | their names, which say enough to plan a restore or a collection |
//! | [`frames`] | how each one is compressed, and checked or encrypted |
//! | [`keys`] | the master key |
//! | [`points`] | the contents of manifests and deltas |
//! | [`bundles`] | the parts of a bundle, and its index |
//! | [`checkpoints`] | a server's record of what the bucket should have |

pub mod bundles;
pub mod checkpoints;
pub mod frames;
pub mod keys;
pub mod names;
pub mod points;
