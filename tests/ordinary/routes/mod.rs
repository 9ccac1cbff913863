//! Clusters as operators set them up.

mod certificates;
mod imports;
mod links;
mod lockouts;
mod mixed_jetstream;
mod names;
mod queue_groups;
