//! The part of a node's wiring that requests pass through. It is a crate of its own because `make up` optimises it, and does
//! not optimise `kodiak-node`.
//!
//! In the order in which a request meets them: [`users`] authenticates it with the configured users ([`root_key`]) or with
//! identity ([`verifier`]). [`objects`] is the store as the block store sees it, and [`fenced`] is the storage node as a
//! standalone store sees it.

#![allow(missing_docs, reason = "items are public only for the node, and are not a released API")]

pub mod fenced;
pub mod objects;
pub mod root_key;
pub mod users;
pub mod verifier;

// Declared here so that the allocator's entry points are optimised.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
