//! What can be known about SQL text without SQLite.

pub(crate) mod ddl;
mod kind;
mod script;
mod tokens;

pub use self::kind::StatementKind;
pub use self::script::{is_blank, split, statements};
pub use self::tokens::{Token, Tokens, behind_comments, tokens};
