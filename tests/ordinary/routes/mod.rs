//! Clusters as operators set them up.
