//! Clusters as operators set them up.

mod certificates;
mod imports;
mod links;
#[allow(dead_code, reason = "the tests of clusters use the rest")]
#[path = "../../cluster/mesh.rs"]
mod mesh;
mod mixed_jetstream;
mod names;
mod queue_groups;
