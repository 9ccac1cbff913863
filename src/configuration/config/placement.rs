//! The `placement` option, which assigns connections to shards. *Control path.* No I/O.

use std::fmt;

/// How connections are distributed over the shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// Keep connections on as few shards as their load requires, and migrate them when the load
    /// changes.
    #[default]
    Pack,
    /// Assign a new connection to the shard with the fewest connections, and never migrate it.
    Spread,
}

impl Placement {
    pub fn parse(text: &str) -> Option<Placement> {
        match text {
            "pack" => Some(Placement::Pack),
            "spread" => Some(Placement::Spread),
            _ => None,
        }
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Placement::Pack => "pack",
            Placement::Spread => "spread",
        })
    }
}
