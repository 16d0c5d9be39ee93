//! What the service is about, free of HTTP and SQL.

mod attributes;
mod cached;
mod image;
mod location;
mod member;
mod metadef;
mod source;
mod task;

pub use attributes::{CONTAINER_FORMATS, DISK_FORMATS, LONGEST_NAME, OWN, is_reserved, set};
pub use cached::Cached;
pub use image::{Content, Image, STORE, Status, Visibility};
pub use location::{Location, Relocation, WEB, few};
pub use member::{Consent, Member};
pub use metadef::{Item, Kind, Namespace, Scope, short};
pub use source::Source;
pub use task::{IMPORT, Progress, TASK_TYPES, Task};
