//! Works on one user at the cost of that user's size (docs/decisions/0140).

mod deletion;
mod listing;
pub mod tag_index;
mod view;

pub(crate) use self::deletion::DELETION_TIMER;
pub use self::deletion::{
    delete_step, deletion_request_key, is_deletion_request, request_deletion,
};
pub use self::listing::{list, merge_pages, page_size};
pub use self::view::UserView;
