//! Keyboard handling. No I/O: a key press changes the options, and returns an action for the
//! caller.

use super::state::{LIMIT_MAX, Options, SortKey};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// The input state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Input {
    pub(super) mode: Mode,
    /// The index of the first visible table row.
    pub(super) scroll: usize,
    /// The reason that the last prompt input was rejected.
    pub(super) error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Normal,
    Help,
    /// The user is typing a sort key.
    Sort(String),
    /// The user is typing a row limit.
    Limit(String),
}

/// The action that the caller must take after a key press.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyAction {
    None,
    /// Poll the server immediately, with the new options.
    Refresh,
    Quit,
}

/// Maximum length of prompt input. Longer than any valid value.
const PROMPT_LEN_MAX: usize = 16;

impl Input {
    /// Handles a key press. `page_rows` is the number of table rows that fit on the screen, and
    /// `total_rows` is the number of rows in the table.
    pub(super) fn handle_key(
        &mut self,
        key: KeyEvent,
        options: &mut Options,
        page_rows: usize,
        total_rows: usize,
    ) -> KeyAction {
        self.error = None;
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c' | 'd') => KeyAction::Quit,
                _ => KeyAction::None,
            };
        }

        match &mut self.mode {
            Mode::Normal => self.handle_command(key.code, options, page_rows, total_rows),
            Mode::Help => {
                self.mode = Mode::Normal;
                if key.code == KeyCode::Char('q') {
                    KeyAction::Quit
                } else {
                    KeyAction::None
                }
            }
            Mode::Sort(text) | Mode::Limit(text) => match key.code {
                KeyCode::Char(c) if text.len() < PROMPT_LEN_MAX && c.is_ascii_graphic() => {
                    text.push(c);
                    KeyAction::None
                }
                KeyCode::Backspace => {
                    text.pop();
                    KeyAction::None
                }
                KeyCode::Esc => {
                    self.mode = Mode::Normal;
                    KeyAction::None
                }
                KeyCode::Enter => self.submit_prompt(options),
                _ => KeyAction::None,
            },
        }
    }

    fn handle_command(
        &mut self,
        code: KeyCode,
        options: &mut Options,
        page_rows: usize,
        total_rows: usize,
    ) -> KeyAction {
        match code {
            KeyCode::Char('q') => return KeyAction::Quit,
            KeyCode::Char('?' | 'h') => self.mode = Mode::Help,
            KeyCode::Char('o') => self.mode = Mode::Sort(String::new()),
            KeyCode::Char('n') => self.mode = Mode::Limit(String::new()),
            KeyCode::Char('b') => options.raw_bytes = !options.raw_bytes,
            KeyCode::Char('r') => {
                options.is_reversed = !options.is_reversed;
                return KeyAction::Refresh;
            }
            KeyCode::Char('v') => {
                options.with_streams = !options.with_streams;
                options.with_edges = false;
                self.scroll = 0;
                return KeyAction::Refresh;
            }
            KeyCode::Char('e') => {
                options.with_streams = false;
                options.with_edges = !options.with_edges;
                self.scroll = 0;
                return KeyAction::Refresh;
            }
            KeyCode::Char('s') => {
                options.with_subscriptions = !options.with_subscriptions;
                return KeyAction::Refresh;
            }
            KeyCode::Char('d') => options.with_names = !options.with_names,
            KeyCode::Char(' ') => options.as_rates = !options.as_rates,
            KeyCode::Char('t') => options.recent_only = !options.recent_only,
            KeyCode::Down | KeyCode::Char('j') => self.scroll += 1,
            KeyCode::Up | KeyCode::Char('k') => self.scroll = self.scroll.saturating_sub(1),
            KeyCode::PageDown => self.scroll += page_rows,
            KeyCode::PageUp => self.scroll = self.scroll.saturating_sub(page_rows),
            KeyCode::Home => self.scroll = 0,
            KeyCode::End => self.scroll = total_rows,
            _ => {}
        }

        self.clamp_scroll(page_rows, total_rows);
        KeyAction::None
    }

    /// Clamps the scroll position, so that no empty lines show below the last row.
    pub(super) fn clamp_scroll(&mut self, page_rows: usize, total_rows: usize) {
        self.scroll = self.scroll.min(total_rows.saturating_sub(page_rows));
    }

    /// Applies the prompt input. Empty input changes nothing.
    fn submit_prompt(&mut self, options: &mut Options) -> KeyAction {
        let result = match std::mem::take(&mut self.mode) {
            Mode::Sort(text) if !text.is_empty() => match SortKey::from_name(&text) {
                Some(key) => {
                    options.sort = key;
                    Ok(())
                }
                None => Err(format!("invalid order: {text}; ? lists all")),
            },
            Mode::Limit(text) if !text.is_empty() => match text.parse() {
                Ok(limit) if (1..=LIMIT_MAX).contains(&limit) => {
                    options.limit = limit;
                    Ok(())
                }
                _ => Err(format!("invalid number: {text}; use 1 to {LIMIT_MAX}")),
            },
            _ => return KeyAction::None,
        };
        match result {
            Ok(()) => {
                self.scroll = 0;
                KeyAction::Refresh
            }
            Err(error) => {
                self.error = Some(error);
                KeyAction::None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::state::tests::options;

    struct Keyboard {
        input: Input,
        options: Options,
    }

    impl Keyboard {
        fn new() -> Keyboard {
            Keyboard {
                input: Input::default(),
                options: options(),
            }
        }

        fn handle_key(&mut self, code: KeyCode) -> KeyAction {
            let key = KeyEvent::new(code, KeyModifiers::NONE);
            self.input.handle_key(key, &mut self.options, 10, 25)
        }

        fn write(&mut self, text: &str) -> KeyAction {
            let typed = text.chars().map(|c| self.handle_key(KeyCode::Char(c)));
            typed.last().unwrap_or(KeyAction::None)
        }
    }

    #[test]
    fn o_and_a_name_sort() {
        let mut keyboard = Keyboard::new();
        keyboard.input.scroll = 3;
        keyboard.write("obytes_tx");
        keyboard.handle_key(KeyCode::Backspace);
        keyboard.write("o");
        assert_eq!(keyboard.input.mode, Mode::Sort("bytes_to".to_owned()));
        assert_eq!(keyboard.handle_key(KeyCode::Enter), KeyAction::Refresh);
        assert_eq!(
            (
                keyboard.options.sort,
                keyboard.input.scroll,
                &keyboard.input.mode
            ),
            (SortKey::BytesTo, 0, &Mode::Normal)
        );
        keyboard.write("oq");
        assert_eq!(keyboard.handle_key(KeyCode::Enter), KeyAction::None);
        assert_eq!(
            keyboard.input.error.as_deref(),
            Some("invalid order: q; ? lists all")
        );
        assert_eq!(keyboard.options.sort, SortKey::BytesTo);
        keyboard.write("o");
        assert_eq!(keyboard.input.error, None);
        assert_eq!(keyboard.handle_key(KeyCode::Enter), KeyAction::None);
        assert_eq!(keyboard.input.error, None);
    }

    #[test]
    fn n_and_a_number_limit() {
        let mut keyboard = Keyboard::new();
        keyboard.write("n100000");
        assert_eq!(keyboard.handle_key(KeyCode::Enter), KeyAction::Refresh);
        assert_eq!(keyboard.options.limit, 100_000);
        for wrong in ["n0", "n100001", "n-1", "nmany", "n99999999999999999999"] {
            keyboard.write(wrong);
            assert_eq!(keyboard.handle_key(KeyCode::Enter), KeyAction::None);
            assert!(keyboard.input.error.is_some(), "{wrong}");
        }
        assert_eq!(keyboard.options.limit, 100_000);
        keyboard.write("n5");
        keyboard.handle_key(KeyCode::Esc);
        assert_eq!(
            (keyboard.options.limit, &keyboard.input.mode),
            (100_000, &Mode::Normal)
        );
    }

    #[test]
    fn an_answer_has_a_greatest_length() {
        let mut keyboard = Keyboard::new();
        keyboard.write("o");
        keyboard.write(&"x".repeat(100));
        assert_eq!(keyboard.input.mode, Mode::Sort("x".repeat(PROMPT_LEN_MAX)));
    }

    #[test]
    fn q_and_control_c_quit_but_a_q_in_an_answer_does_not() {
        assert_eq!(Keyboard::new().write("q"), KeyAction::Quit);
        assert_eq!(Keyboard::new().write("?q"), KeyAction::Quit);
        let mut keyboard = Keyboard::new();
        assert_eq!(keyboard.write("oq"), KeyAction::None);
        let key = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(
            keyboard
                .input
                .handle_key(key, &mut keyboard.options, 10, 25),
            KeyAction::Quit
        );
    }

    #[test]
    fn scrolling_ends_with_the_last_line() {
        let mut keyboard = Keyboard::new();
        for (code, line) in [
            (KeyCode::Up, 0),
            (KeyCode::Down, 1),
            (KeyCode::PageDown, 11),
            (KeyCode::PageDown, 15),
            (KeyCode::Down, 15),
            (KeyCode::PageUp, 5),
            (KeyCode::End, 15),
            (KeyCode::Home, 0),
        ] {
            keyboard.handle_key(code);
            assert_eq!(keyboard.input.scroll, line, "{code:?}");
        }
        keyboard.input.scroll = 15;
        keyboard.input.clamp_scroll(10, 12);
        assert_eq!(keyboard.input.scroll, 2);
        keyboard.input.clamp_scroll(10, 3);
        assert_eq!(keyboard.input.scroll, 0);
    }

    #[test]
    fn single_keys_change_options() {
        let mut keyboard = Keyboard::new();
        assert_eq!(keyboard.write("b"), KeyAction::None);
        assert_eq!(keyboard.write("s"), KeyAction::Refresh);
        assert_eq!(keyboard.write("v"), KeyAction::Refresh);
        assert_eq!(keyboard.write("r"), KeyAction::Refresh);
        assert_eq!(keyboard.write(" "), KeyAction::None);
        assert_eq!(keyboard.write("d"), KeyAction::None);
        assert_eq!(keyboard.write("t"), KeyAction::None);
        let Options {
            raw_bytes,
            with_subscriptions,
            with_streams,
            is_reversed,
            with_names,
            as_rates,
            recent_only,
            ..
        } = keyboard.options;
        assert!(raw_bytes && with_subscriptions && with_streams && is_reversed);
        assert!(with_names && as_rates && recent_only);
        assert_eq!(keyboard.write("e"), KeyAction::Refresh);
        assert!(keyboard.options.with_edges && !keyboard.options.with_streams);
        keyboard.write("?");
        assert_eq!(keyboard.input.mode, Mode::Help);
        assert_eq!(
            keyboard.write("s"),
            KeyAction::None,
            "any key leaves the help"
        );
        assert!(keyboard.options.with_subscriptions);
    }
}
