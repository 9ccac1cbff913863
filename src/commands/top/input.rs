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
pub(super) enum Outcome {
    Nothing,
    /// Poll the server immediately, with the new options.
    Ask,
    Quit,
}

/// Maximum length of prompt input. Longer than any valid value.
const TYPED_MAX: usize = 16;

impl Input {
    /// Handles a key press. `page_rows` is the number of table rows that fit on the screen, and
    /// `total_rows` is the number of rows in the table.
    pub(super) fn press(
        &mut self,
        key: KeyEvent,
        options: &mut Options,
        page: usize,
        rows: usize,
    ) -> Outcome {
        self.error = None;
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c' | 'd') => Outcome::Quit,
                _ => Outcome::Nothing,
            };
        }
        match &mut self.mode {
            Mode::Normal => self.command(key.code, options, page, rows),
            Mode::Help => {
                self.mode = Mode::Normal;
                if key.code == KeyCode::Char('q') {
                    Outcome::Quit
                } else {
                    Outcome::Nothing
                }
            }
            Mode::Sort(typed) | Mode::Limit(typed) => match key.code {
                KeyCode::Char(c) if typed.len() < TYPED_MAX && c.is_ascii_graphic() => {
                    typed.push(c);
                    Outcome::Nothing
                }
                KeyCode::Backspace => {
                    typed.pop();
                    Outcome::Nothing
                }
                KeyCode::Esc => {
                    self.mode = Mode::Normal;
                    Outcome::Nothing
                }
                KeyCode::Enter => self.answer(options),
                _ => Outcome::Nothing,
            },
        }
    }

    fn command(
        &mut self,
        code: KeyCode,
        options: &mut Options,
        page: usize,
        rows: usize,
    ) -> Outcome {
        match code {
            KeyCode::Char('q') => return Outcome::Quit,
            KeyCode::Char('?' | 'h') => self.mode = Mode::Help,
            KeyCode::Char('o') => self.mode = Mode::Sort(String::new()),
            KeyCode::Char('n') => self.mode = Mode::Limit(String::new()),
            KeyCode::Char('b') => options.raw_bytes = !options.raw_bytes,
            KeyCode::Char('r') => {
                options.is_reversed = !options.is_reversed;
                return Outcome::Ask;
            }
            KeyCode::Char('v') => {
                options.with_streams = !options.with_streams;
                options.with_edges = false;
                self.scroll = 0;
                return Outcome::Ask;
            }
            KeyCode::Char('e') => {
                (options.with_streams, options.with_edges) = (false, !options.with_edges);
                self.scroll = 0;
                return Outcome::Ask;
            }
            KeyCode::Char('s') => {
                options.with_subscriptions = !options.with_subscriptions;
                return Outcome::Ask;
            }
            KeyCode::Char('d') => options.with_names = !options.with_names,
            KeyCode::Char(' ') => options.as_rates = !options.as_rates,
            KeyCode::Char('t') => options.recent_only = !options.recent_only,
            KeyCode::Down | KeyCode::Char('j') => self.scroll += 1,
            KeyCode::Up | KeyCode::Char('k') => self.scroll = self.scroll.saturating_sub(1),
            KeyCode::PageDown => self.scroll += page,
            KeyCode::PageUp => self.scroll = self.scroll.saturating_sub(page),
            KeyCode::Home => self.scroll = 0,
            KeyCode::End => self.scroll = rows,
            _ => {}
        }
        self.clamp_scroll(page, rows);
        Outcome::Nothing
    }

    /// Clamps the scroll position, so that no empty lines show below the last row.
    pub(super) fn clamp_scroll(&mut self, page: usize, rows: usize) {
        self.scroll = self.scroll.min(rows.saturating_sub(page));
    }

    /// Applies the prompt input. Empty input changes nothing.
    fn answer(&mut self, options: &mut Options) -> Outcome {
        let outcome = match std::mem::take(&mut self.mode) {
            Mode::Sort(typed) if !typed.is_empty() => match SortKey::named(&typed) {
                Some(key) => {
                    options.sort = key;
                    Ok(())
                }
                None => Err(format!("invalid order: {typed}; ? lists all")),
            },
            Mode::Limit(typed) if !typed.is_empty() => match typed.parse() {
                Ok(limit) if (1..=LIMIT_MAX).contains(&limit) => {
                    options.limit = limit;
                    Ok(())
                }
                _ => Err(format!("invalid number: {typed}; use 1 to {LIMIT_MAX}")),
            },
            _ => return Outcome::Nothing,
        };
        match outcome {
            Ok(()) => {
                self.scroll = 0;
                Outcome::Ask
            }
            Err(error) => {
                self.error = Some(error);
                Outcome::Nothing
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

        fn press(&mut self, code: KeyCode) -> Outcome {
            let key = KeyEvent::new(code, KeyModifiers::NONE);
            self.input.press(key, &mut self.options, 10, 25)
        }

        fn write(&mut self, text: &str) -> Outcome {
            let typed = text.chars().map(|c| self.press(KeyCode::Char(c)));
            typed.last().unwrap_or(Outcome::Nothing)
        }
    }

    #[test]
    fn o_and_a_name_sort() {
        let mut keyboard = Keyboard::new();
        keyboard.input.scroll = 3;
        keyboard.write("obytes_tx");
        keyboard.press(KeyCode::Backspace);
        keyboard.write("o");
        assert_eq!(keyboard.input.mode, Mode::Sort("bytes_to".to_owned()));
        assert_eq!(keyboard.press(KeyCode::Enter), Outcome::Ask);
        assert_eq!(
            (
                keyboard.options.sort,
                keyboard.input.scroll,
                &keyboard.input.mode
            ),
            (SortKey::BytesTo, 0, &Mode::Normal)
        );
        keyboard.write("oq");
        assert_eq!(keyboard.press(KeyCode::Enter), Outcome::Nothing);
        assert_eq!(
            keyboard.input.error.as_deref(),
            Some("invalid order: q; ? lists all")
        );
        assert_eq!(keyboard.options.sort, SortKey::BytesTo);
        keyboard.write("o");
        assert_eq!(keyboard.input.error, None);
        assert_eq!(keyboard.press(KeyCode::Enter), Outcome::Nothing);
        assert_eq!(keyboard.input.error, None);
    }

    #[test]
    fn n_and_a_number_limit() {
        let mut keyboard = Keyboard::new();
        keyboard.write("n100000");
        assert_eq!(keyboard.press(KeyCode::Enter), Outcome::Ask);
        assert_eq!(keyboard.options.limit, 100_000);
        for wrong in ["n0", "n100001", "n-1", "nmany", "n99999999999999999999"] {
            keyboard.write(wrong);
            assert_eq!(keyboard.press(KeyCode::Enter), Outcome::Nothing);
            assert!(keyboard.input.error.is_some(), "{wrong}");
        }
        assert_eq!(keyboard.options.limit, 100_000);
        keyboard.write("n5");
        keyboard.press(KeyCode::Esc);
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
        assert_eq!(keyboard.input.mode, Mode::Sort("x".repeat(TYPED_MAX)));
    }

    #[test]
    fn q_and_control_c_quit_but_a_q_in_an_answer_does_not() {
        assert_eq!(Keyboard::new().write("q"), Outcome::Quit);
        assert_eq!(Keyboard::new().write("?q"), Outcome::Quit);
        let mut keyboard = Keyboard::new();
        assert_eq!(keyboard.write("oq"), Outcome::Nothing);
        let key = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(
            keyboard.input.press(key, &mut keyboard.options, 10, 25),
            Outcome::Quit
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
            keyboard.press(code);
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
        assert_eq!(keyboard.write("b"), Outcome::Nothing);
        assert_eq!(keyboard.write("s"), Outcome::Ask);
        assert_eq!(keyboard.write("v"), Outcome::Ask);
        assert_eq!(keyboard.write("r"), Outcome::Ask);
        assert_eq!(keyboard.write(" "), Outcome::Nothing);
        assert_eq!(keyboard.write("d"), Outcome::Nothing);
        assert_eq!(keyboard.write("t"), Outcome::Nothing);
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
        assert_eq!(keyboard.write("e"), Outcome::Ask);
        assert!(keyboard.options.with_edges && !keyboard.options.with_streams);
        keyboard.write("?");
        assert_eq!(keyboard.input.mode, Mode::Help);
        assert_eq!(
            keyboard.write("s"),
            Outcome::Nothing,
            "any key leaves the help"
        );
        assert!(keyboard.options.with_subscriptions);
    }
}
