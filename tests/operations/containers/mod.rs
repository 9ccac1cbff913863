//! The broker where nats-server's users run it: in containers, in Kubernetes, under systemd.

mod drivers;
mod helm;
mod image;
mod many_shards;
mod memory;
mod replicas;
mod startup;
