//! The `io` option, which selects the shards' socket I/O backend. *Control path.* No I/O.

use std::fmt;

/// The kernel interface used for socket I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Io {
    /// Use io_uring if it is available, and otherwise epoll.
    #[default]
    Auto,
    /// The server does not start without io_uring.
    IoUring,
    Epoll,
}

impl Io {
    pub fn parse(text: &str) -> Option<Io> {
        let variants = [Io::Auto, Io::IoUring, Io::Epoll];
        variants.into_iter().find(|io| io.name() == text)
    }

    pub fn name(self) -> &'static str {
        match self {
            Io::Auto => "auto",
            Io::IoUring => "io_uring",
            Io::Epoll => "epoll",
        }
    }
}

impl fmt::Display for Io {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
