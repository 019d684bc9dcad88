//! What can be known about SQL text without SQLite.

pub(crate) mod ddl;
mod kind;
mod normalize;
mod script;

pub(crate) use cirrus_proto::sql_tokens::behind_empty_statements;
pub use cirrus_proto::sql_tokens::{Token, Tokens, behind_comments, tokens};

pub use self::kind::{
    StatementKind, intends_write, is_creation, is_query, only_adds, only_uses_rows,
};
pub use self::normalize::{normalize, normalized_part};
pub(crate) use self::script::has_no_statement;
pub use self::script::{is_blank, split, statements};
