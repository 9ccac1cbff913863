//! The commands for daily operations. Each is a NATS client that sends the console's requests.
//!
//! | file | contents |
//! |---|---|
//! | `session` | the login flags, requests, and the exit status |
//! | `table` | prints rows as a table |
//! | `alerts`, `silence`, `history`, `dead_letters`, `rebalance` | one command each |

pub(crate) mod alerts;
pub(crate) mod dead_letters;
pub(crate) mod history;
pub(crate) mod rebalance;
mod session;
pub(crate) mod silence;
mod table;
