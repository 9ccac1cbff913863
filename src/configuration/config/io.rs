//! The option `io`: how the shards use their sockets. *Control path.* Pure.

use std::fmt;

/// The kernel's interface for sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Io {
    /// io_uring where it can be used, and epoll elsewhere.
    #[default]
    Auto,
    /// The server does not start without io_uring.
    IoUring,
    Epoll,
}

impl Io {
    pub fn parse(text: &str) -> Option<Io> {
        let all = [Io::Auto, Io::IoUring, Io::Epoll];
        all.into_iter().find(|io| io.name() == text)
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
