//! The `pin` option, which pins each shard to a core. *Control path.* No I/O.

use std::fmt;

/// When shards are pinned to cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pin {
    /// Pin as long as no other program needs the cores.
    #[default]
    Auto,
    Always,
    Never,
}

impl Pin {
    pub fn parse(text: &str) -> Option<Pin> {
        match text {
            "auto" => Some(Pin::Auto),
            "always" => Some(Pin::Always),
            "never" => Some(Pin::Never),
            _ => None,
        }
    }
}

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Pin::Auto => "auto",
            Pin::Always => "always",
            Pin::Never => "never",
        })
    }
}
