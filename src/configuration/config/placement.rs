//! The option `placement`: which shard serves a connection. *Control path.* Pure.

use std::fmt;

/// How connections are distributed over the shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// All stay on as few shards as their load needs, and move when it changes.
    #[default]
    Pack,
    /// A new connection goes to the shard with the fewest, and stays there.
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
