//! What clients see of work that takes longer than a request.

use kodiak_service::clock::Timestamp;
use kodiak_service::{record, words};
use serde_json::{Map, Value};

words! {
    /// How far it is.
    pub enum Progress {
        /// It has not begun.
        Pending = "pending",
        /// It is being done.
        Processing = "processing",
        /// It is done.
        Success = "success",
        /// It could not be done; the message says why.
        Failure = "failure",
    }
}

/// The kind of what makes an image and brings its bytes.
pub const IMPORT: &str = "import";
/// Every value of a task's `type`.
pub const TASK_TYPES: [&str; 2] = [IMPORT, "api_image_import"];

record! {
    /// An import.
    #[derive(Clone, Debug)]
    pub struct Task in "image_tasks" {
        pub id: String,
        /// `api_image_import`, or [`IMPORT`].
        pub kind: String,
        pub status: Progress,
        /// The project.
        pub owner: Option<String>,
        pub user_id: String,
        /// Of the request that asked for it.
        pub request_id: String,
        pub image_id: String,
        pub input: Map<String, Value>,
        pub message: String,
        pub created_at: Timestamp,
        pub updated_at: Timestamp,
        /// When it is forgotten.
        pub expires_at: Option<Timestamp>,
    }
}
