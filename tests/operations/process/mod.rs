//! The start and the end of the process, its signals, and systems that restrict it.

mod default_store;
mod lame_duck;
pub(crate) mod ordinary_user;
mod reports_to_the_service_manager;
mod restricted_systems;
mod signals_during_the_start;
mod start_rejections;
mod stop_signals;
