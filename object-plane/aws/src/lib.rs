//! What the S3, IAM and STS APIs share: their errors, XML responses and query strings.
//!
//! It knows no operation and no caller.

#![expect(missing_docs, reason = "only the crates of the object plane use it, and they re-export nothing")]

mod error;
pub mod query;
mod xml;

pub use error::{Answer, S3Error};
pub use xml::Xml;
