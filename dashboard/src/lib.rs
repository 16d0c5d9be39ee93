//! The web dashboard, a client of the public APIs.
