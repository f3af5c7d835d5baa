//! The parsers and serializers that `tests/fuzz` compares with hyper. Not for other uses.

pub use crate::fast_path::codec::{FastPathRequest, write_response};
pub use crate::forward::web::mount::Mount;
pub use crate::upstream::message::{BodyFraming, BodyPart, read_response};
pub use crate::upstream::outbound::{prepare, write_request};
