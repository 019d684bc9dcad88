//! Works on one user at the cost of that user's size (docs/decisions/0140).

pub mod tag_index;
mod view;

pub use self::view::UserView;
