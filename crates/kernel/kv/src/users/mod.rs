//! Works on one user at the cost of that user's size.

mod deletion;
mod listing;
pub mod tag_index;
mod view;

pub use self::deletion::{
    DELETION_TIMER, delete_step, deletion_request_key, is_deletion_request, is_part_of_request,
    request_deletion, requester_of,
};
pub use self::listing::{list, merge_pages, page_size};
pub use self::view::{UserView, has_data, has_tagged_data};
