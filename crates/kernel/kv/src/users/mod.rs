//! Works on one user at the cost of that user's size.

mod deletion;
mod listing;
pub mod tag_index;
mod view;

pub use self::deletion::{
    DELETION_TIMER, check_name, delete_step, deletion_request_key, deletion_timer_id,
    is_part_of_request,
};
pub use self::listing::{list, merge_pages, page_size};
pub use self::view::{UserView, has_data, has_tagged_data};
