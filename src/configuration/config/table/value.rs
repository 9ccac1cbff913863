//! How each option type stores a value, and how it is formatted in nats-server's log.
//!
//! *Control path.* No I/O.

use super::row::StoreResult;
use crate::config::duration::GoDuration;
use crate::config::host_port::HostPort;
use crate::config::io::Io;
use crate::config::log::{LogFormat, RemoteSyslog};
use crate::config::pin::Pin;
use crate::config::placement::Placement;
use std::path::PathBuf;
use std::time::Duration;

/// A field that can be set from a value of type `T`.
pub(super) trait Store<T> {
    /// Validates and stores `value`.
    ///
    /// # Errors
    /// The reason for rejecting the value, in which case the field is unchanged.
    fn store(&mut self, value: T) -> StoreResult;
}

/// Formats a value as nats-server's log does.
pub(super) trait Shown {
    fn shown(&self) -> String;
}

/// A value that is parsed from a string.
trait FromText: Sized {
    fn read(text: &str) -> Result<Self, &'static str>;
}

impl Store<bool> for bool {
    fn store(&mut self, value: bool) -> StoreResult {
        *self = value;
        Ok(())
    }
}

impl Store<Duration> for Duration {
    fn store(&mut self, duration: Duration) -> StoreResult {
        *self = duration;
        Ok(())
    }
}

/// Implements `Store` for unsigned integers. Some rows allow -1, which is stored as 0, because
/// nats-server treats the two alike.
macro_rules! numbers {
    ($($type:ty)*) => {$(
        impl Store<i64> for $type {
            fn store(&mut self, number: i64) -> StoreResult {
                *self = <$type>::try_from(number.max(0)).map_err(|_| "it is too large")?;
                Ok(())
            }
        }
    )*};
}

numbers!(u8 u16 u32 u64 usize);

impl Store<i64> for i64 {
    fn store(&mut self, number: i64) -> StoreResult {
        *self = number;
        Ok(())
    }
}

impl<T: Default> Store<i64> for Option<T>
where
    T: Store<i64>,
{
    fn store(&mut self, number: i64) -> StoreResult {
        let mut value = T::default();
        value.store(number)?;
        *self = Some(value);
        Ok(())
    }
}

/// An empty string means unset.
impl<T: FromText> Store<&str> for Option<T> {
    fn store(&mut self, text: &str) -> StoreResult {
        *self = match text {
            "" => None,
            text => Some(T::read(text)?),
        };
        Ok(())
    }
}

impl FromText for String {
    fn read(text: &str) -> Result<String, &'static str> {
        Ok(text.to_owned())
    }
}

impl FromText for PathBuf {
    fn read(text: &str) -> Result<PathBuf, &'static str> {
        Ok(text.into())
    }
}

impl FromText for HostPort {
    fn read(text: &str) -> Result<HostPort, &'static str> {
        HostPort::parse(text).ok_or("expected host or host:port")
    }
}

impl FromText for RemoteSyslog {
    fn read(text: &str) -> Result<RemoteSyslog, &'static str> {
        let expected = "expected udp://host:port, tcp://host:port or unix:///path";
        RemoteSyslog::parse(text).ok_or(expected)
    }
}

impl Store<&str> for String {
    fn store(&mut self, text: &str) -> StoreResult {
        *self = text.to_owned();
        Ok(())
    }
}

impl Store<&str> for LogFormat {
    fn store(&mut self, text: &str) -> StoreResult {
        *self = LogFormat::parse(text).ok_or("expected text or json")?;
        Ok(())
    }
}

impl Store<&str> for Io {
    fn store(&mut self, text: &str) -> StoreResult {
        *self = Io::parse(text).ok_or("expected auto, io_uring or epoll")?;
        Ok(())
    }
}

impl Store<&str> for Pin {
    fn store(&mut self, text: &str) -> StoreResult {
        *self = Pin::parse(text).ok_or("expected auto, always or never")?;
        Ok(())
    }
}

impl Store<&str> for Placement {
    fn store(&mut self, text: &str) -> StoreResult {
        *self = Placement::parse(text).ok_or("expected pack or spread")?;
        Ok(())
    }
}

/// Implements `Shown` for types whose `Display` output matches Go's.
macro_rules! as_displayed {
    ($($type:ty)*) => {$(
        impl Shown for $type {
            fn shown(&self) -> String {
                self.to_string()
            }
        }
    )*};
}

as_displayed!(bool u8 u16 u32 u64 usize i64 String HostPort RemoteSyslog LogFormat Io Pin Placement);

impl Shown for Duration {
    fn shown(&self) -> String {
        GoDuration(*self).to_string()
    }
}

impl Shown for PathBuf {
    fn shown(&self) -> String {
        self.display().to_string()
    }
}

impl<T: Shown> Shown for Option<T> {
    fn shown(&self) -> String {
        self.as_ref().map(Shown::shown).unwrap_or_default()
    }
}
