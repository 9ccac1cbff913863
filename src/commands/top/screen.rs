//! The live view: an event loop that displays samples and handles keys.
//!
//! It redraws only after a change. The terminal is restored on exit, including after a panic or a
//! signal.

use super::draw;
use super::fetch::Fetcher;
use super::input::{Input, KeyAction};
use super::names::HostNameResolver;
use super::state::State;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Poll timeout, which bounds the delay before a sample or a signal is noticed.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// Shows the server until the user quits, or until `rounds_left` samples have been shown.
pub(super) fn show(
    state: State,
    fetcher: &Fetcher,
    rounds_left: Option<u32>,
) -> Result<(), String> {
    let terminal_error = |error: io::Error| format!("cannot use the terminal: {error}");
    let is_stopped = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&is_stopped)).map_err(terminal_error)?;
    }

    // Check this up front, because `is_terminal` returns false once the terminal has hung up.
    let reads_stdin = io::stdin().is_terminal();
    let mut terminal = ratatui::try_init().map_err(terminal_error)?;
    let mut view = View {
        state,
        input: Input::default(),
        names: HostNameResolver::new(),
        rounds_left,
        reads_stdin,
    };
    let result = view.run(&mut terminal, fetcher, &is_stopped);

    if reads_stdin && !io::stdin().is_terminal() {
        // The terminal has hung up, so nothing can be restored. Dropping a `DefaultTerminal` would
        // panic when it fails to print its error.
        std::mem::forget(terminal);
        return Ok(());
    }
    ratatui::try_restore().map_err(terminal_error)?;
    result.map_err(terminal_error)
}

struct View {
    state: State,
    input: Input,
    names: HostNameResolver,
    /// The number of samples left to show.
    rounds_left: Option<u32>,
    /// Whether keys come from standard input. Otherwise `crossterm` opens the terminal itself.
    reads_stdin: bool,
}

impl View {
    fn run(
        &mut self,
        terminal: &mut DefaultTerminal,
        fetcher: &Fetcher,
        is_stopped: &AtomicBool,
    ) -> io::Result<()> {
        let mut needs_redraw = true;
        // The timeout drops to zero after each event, because one read from the terminal may have
        // returned several keys.
        let mut timeout = POLL_TIMEOUT;
        let mut interest = PollFlags::IN;

        while !is_stopped.load(Ordering::Relaxed) {
            while let Some(result) = fetcher.try_recv() {
                match result {
                    Ok(sample) => self.state.update(sample),
                    Err(reason) => self.state.set_error(reason),
                }
                needs_redraw = true;
                if let Some(rounds) = &mut self.rounds_left {
                    *rounds -= 1;
                }
            }

            if self.state.options.with_names {
                if needs_redraw {
                    self.names.start_lookups(&self.state);
                }
                needs_redraw |= self.names.update(&mut self.state);
            }

            if needs_redraw {
                let page_rows = draw::page_rows(terminal.size()?.height);
                self.input.clamp_scroll(page_rows, self.state.row_count());
                terminal.draw(|frame| draw::draw(frame, &self.state, &self.input))?;
                needs_redraw = false;
            }
            if self.rounds_left == Some(0) {
                break;
            }

            let mut ready = PollFlags::empty();
            if self.reads_stdin {
                ready = poll_terminal(interest, timeout)?;
                if ready.contains(PollFlags::HUP) {
                    break;
                }
                timeout = Duration::ZERO;
            }
            let has_event = event::poll(timeout)?;
            // If a key arrives together with a resize, `crossterm` does not read it until the next
            // key arrives. Until then the terminal stays readable, so stop polling for input to
            // avoid spinning.
            interest = if ready.contains(PollFlags::IN) && !has_event {
                PollFlags::empty()
            } else {
                PollFlags::IN
            };
            timeout = if has_event {
                Duration::ZERO
            } else {
                POLL_TIMEOUT
            };
            if !has_event {
                continue;
            }

            needs_redraw = true;
            // A resize only needs a redraw.
            if let Event::Key(key) = event::read()?
                && key.kind != KeyEventKind::Release
            {
                let page_rows = draw::page_rows(terminal.size()?.height);
                let rows = self.state.row_count();
                match self
                    .input
                    .handle_key(key, &mut self.state.options, page_rows, rows)
                {
                    KeyAction::None => {}
                    KeyAction::Refresh => fetcher.set_options(&self.state.options),
                    KeyAction::Quit => break,
                }
            }
        }
        Ok(())
    }
}

/// Polls the terminal for `interest` events, a hangup or a signal, for at most `max_wait`. This is
/// needed because `crossterm` would otherwise read from a hung-up terminal forever, with no way to
/// stop it.
fn poll_terminal(interest: PollFlags, max_wait: Duration) -> io::Result<PollFlags> {
    let stdin = io::stdin();
    let mut terminal = [PollFd::new(&stdin, interest)];
    let timeout = Timespec {
        tv_sec: 0,
        tv_nsec: max_wait.subsec_nanos().into(),
    };
    match rustix::event::poll(&mut terminal, Some(&timeout)) {
        Ok(_) => Ok(terminal[0].revents()),
        Err(Errno::INTR) => Ok(PollFlags::empty()),
        Err(error) => Err(error.into()),
    }
}
