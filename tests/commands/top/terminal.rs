//! A terminal for a test: it runs a program, presses keys and reads the screen.
//!
//! The crate `vt100` interprets the program's output as a terminal does, so tests see what a user
//! sees.

use crate::support::wait_until;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Termios, Winsize, tcgetattr, tcsetwinsize};
use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

pub(crate) struct Terminal {
    child: Child,
    keyboard: File,
    /// The program's end. It is kept open so that the test can read the terminal's modes
    /// afterwards.
    line: OwnedFd,
    screen: Arc<Mutex<vt100::Parser>>,
}

impl Terminal {
    /// Starts a program in a terminal of this size.
    pub(crate) fn start(command: &mut Command, rows: u16, columns: u16) -> Terminal {
        let (ours, line) = open(rows, columns);
        let child = spawn(command, &line);
        let keyboard = File::from(ours);
        let mut written = keyboard.try_clone().expect("a descriptor");
        let screen = Arc::new(Mutex::new(vt100::Parser::new(some(rows), some(columns), 0)));
        let shown = Arc::clone(&screen);
        thread::spawn(move || {
            let mut bytes = [0; 4096];
            // Fails once all descriptors of the other end are closed.
            while let Ok(length @ 1..) = written.read(&mut bytes) {
                let mut screen = shown.lock().unwrap_or_else(PoisonError::into_inner);
                screen.process(&bytes[..length]);
            }
        });
        Terminal {
            child,
            keyboard,
            line,
            screen,
        }
    }

    pub(crate) fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).expect("typed");
    }

    pub(crate) fn resize(&self, rows: u16, columns: u16) {
        resize_line(&self.line, rows, columns);
        let mut screen = self.screen.lock().unwrap_or_else(PoisonError::into_inner);
        screen.screen_mut().set_size(some(rows), some(columns));
        drop(screen);
        // The kernel signals only programs whose controlling terminal this is.
        self.signal("WINCH");
    }

    pub(crate) fn signal(&self, name: &str) {
        let line = format!("kill -s {name} {}", self.child.id());
        let status = Command::new("sh").args(["-c", &line]).status();
        assert!(status.expect("a shell").success(), "{line}");
    }

    pub(crate) fn text(&self) -> String {
        let screen = self.screen.lock().unwrap_or_else(PoisonError::into_inner);
        screen.screen().contents()
    }

    /// Waits until `holds` is true for the text on the screen.
    #[track_caller]
    pub(crate) fn shows(&self, what: &str, holds: impl Fn(&str) -> bool) {
        let is_shown = wait_until(TEST_TIMEOUT, || holds(&self.text()));
        assert!(is_shown, "{what} is not shown:\n{}", self.text());
    }

    /// Asserts that the program has restored the terminal's modes.
    #[track_caller]
    pub(crate) fn is_restored(&self) {
        let is_restored = wait_until(TEST_TIMEOUT, || {
            let screen = self.screen.lock().unwrap_or_else(PoisonError::into_inner);
            let screen = screen.screen();
            !screen.alternate_screen() && !screen.hide_cursor() && is_cooked(&self.line)
        });
        assert!(is_restored, "the terminal is still in the program's modes");
    }

    /// Presses a key until the program ends. `crossterm` loses a key that arrives together with a
    /// resize.
    pub(crate) fn exit_status_after(&mut self, key: &str) -> ExitStatus {
        let mut ended = None;
        wait_until(TEST_TIMEOUT, || {
            self.press(key);
            thread::sleep(Duration::from_millis(200));
            ended = self.child.try_wait().expect("a child");
            ended.is_some()
        });
        ended.expect("the program ends")
    }

    pub(crate) fn exit_status(&mut self) -> ExitStatus {
        let mut ended = None;
        wait_until(TEST_TIMEOUT, || {
            ended = self.child.try_wait().expect("a child");
            ended.is_some()
        });
        ended.expect("the program ends")
    }
}

/// Starts a program in a small terminal, and closes the terminal after the first output.
pub(crate) fn start_and_hang_up(command: &mut Command) -> Child {
    let (ours, line) = open(8, 40);
    let child = spawn(command, &line);
    let mut screen = File::from(ours);
    let mut output = [0; 4096];
    assert!(screen.read(&mut output).expect("output") > 0);
    child
}

/// Both ends of a new terminal: the keyboard and screen, and the program's.
fn open(rows: u16, columns: u16) -> (OwnedFd, OwnedFd) {
    let ours =
        openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("a terminal");
    grantpt(&ours).expect("a terminal");
    unlockpt(&ours).expect("a terminal");
    let name = ptsname(&ours, Vec::new()).expect("a terminal has a name");
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let line = rustix::fs::open(name, flags, Mode::empty()).expect("a terminal");
    resize_line(&line, rows, columns);
    (ours, line)
}

fn spawn(command: &mut Command, line: &OwnedFd) -> Child {
    let end = || line.try_clone().expect("a descriptor");
    command
        .env("TERM", "xterm-256color")
        .stdin(end())
        .stdout(end())
        .stderr(end())
        .spawn()
        .expect("the program starts")
}

impl Drop for Terminal {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn some(cells: u16) -> NonZero<u16> {
    NonZero::new(cells).expect("a terminal has a size")
}

fn resize_line(line: &OwnedFd, rows: u16, columns: u16) {
    let size = Winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    tcsetwinsize(line, size).expect("a terminal has a size");
}

fn is_cooked(line: &OwnedFd) -> bool {
    let modes: Termios = tcgetattr(line).expect("a terminal has modes");
    modes
        .local_modes
        .contains(rustix::termios::LocalModes::ICANON | rustix::termios::LocalModes::ECHO)
}

/// Answers come within seconds, but the machine may be busy.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);
