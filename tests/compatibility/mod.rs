//! What products that are built on NATS rely on: nothing is added or changed unasked, names are
//! unique, and figures have nats-server's scope.

mod answers;
mod links;
mod shapes;
mod strict;
