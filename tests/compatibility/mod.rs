//! Compatibility with products that are built on NATS: nothing is added or changed unasked, names
//! are unique, and figures have nats-server's scope.

mod answers;
mod links;
mod shapes;
mod strict;
