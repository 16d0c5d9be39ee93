//! Types and state machines. Nothing here does I/O.

pub mod guest;
