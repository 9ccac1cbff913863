//! The macro that declares options. Each row becomes a field of `Options` and an entry in the
//! table.
//!
//! ```text
//! Limits {                                                 // a heading of the help text
//!     ping_max: u32 = integer(1..=INT32_MAX, Zero::Default) {    // field, type, kind of value
//!         help: "Unanswered PINGs before …",              // also the field's documentation
//!         default: "2", keys: &["ping_max"],              // fields of `Row`
//!     }
//! }
//! ```
//!
//! - The kind is a function in [`super::row`]. The macro supplies its first argument, a setter that
//!   stores the value in the field.
//! - A row that needs to do more provides its own setter. If the row's value is not stored in a
//!   single field, the row has `_` in place of the name and type.

macro_rules! options {
    (
        $(#[$about:meta])*
        pub struct Options {
            $($(#[$doc:meta])* pub $shared:ident: $shared_type:ty,)*
        }
        $($group:ident {
            $($field:tt $(: $type:ty)? = $kind:ident($($argument:tt)*) {
                help: $help:literal,
                $($part:ident: $value:expr,)*
            })*
        })*
    ) => {
        $(#[$about])*
        // Placeholders in help texts, such as `<pid>`, are not HTML.
        #[allow(rustdoc::invalid_html_tags)]
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct Options {
            $($(#[$doc])* pub $shared: $shared_type,)*
            $($($(#[doc = $help] pub $field: $type,)?)*)*
        }

        impl Options {
            /// Options with `Default` values, before the table's defaults are applied.
            fn blank() -> Options {
                Options {
                    $($shared: Default::default(),)*
                    $($($($field: <$type>::default(),)?)*)*
                }
            }
        }

        /// Every supported option, in the order of the help text.
        pub static TABLE: &[Row] = &[$($(
            Row {
                group: Group::$group,
                help: $help,
                $($part: $value,)*
                ..row!($field $($type)?, $kind($($argument)*))
            },
        )*)*];
    };
}

macro_rules! row {
    (_, $kind:ident($($argument:tt)*)) => {
        $kind($($argument)*)
    };
    // A block's parser stores its value.
    ($field:ident $type:ty, block($shape:ident)) => {
        block($shape)
    };
    ($field:ident $type:ty, $kind:ident(|$($argument:tt)*)) => {
        Row {
            shown: Some(|options| options.$field.shown()),
            ..$kind(|$($argument)*)
        }
    };
    ($field:ident $type:ty, $kind:ident($($argument:tt)*)) => {
        Row {
            shown: Some(|options| options.$field.shown()),
            ..$kind(|draft, value| draft.options.$field.store(value), $($argument)*)
        }
    };
}

pub(super) use {options, row};
