//! Reads a file of dbmate, which has pairs of blocks that begin with `-- migrate:up` and
//! `-- migrate:down`.

use cirrus_proto::Failure;

use super::numbered::{Script, UpSection};
use super::refused;

const MISSING_UP: &str =
    "the folder is in dbmate format, so this file must begin with `-- migrate:up`";
const UNPAIRED: &str = "dbmate needs one `-- migrate:down` after each `-- migrate:up`";

/// A line that begins a block.
enum Directive {
    Up { in_transaction: bool },
    Down,
}

/// Whether a text has one of dbmate's comments.
pub(super) fn has_directive(text: &str) -> bool {
    text.lines().any(|line| directive(line).is_some())
}

/// Returns the statements that `dbmate up` would run. Fails where dbmate would.
pub(super) fn up_section(script: Script<'_>) -> Result<UpSection, Failure> {
    let mut finished: Vec<UpSection> = Vec::new();
    let mut open: Option<UpSection> = None;

    for line in script.text.split_inclusive('\n') {
        match (directive(line), open.take()) {
            (Some(Directive::Up { in_transaction }), None) => {
                open = Some(UpSection {
                    sql: String::new(),
                    in_transaction,
                });
            }
            (Some(Directive::Down), Some(block)) => finished.push(block),
            (Some(_), _) => return Err(refused(script.path, UNPAIRED)),
            (None, Some(mut block)) => {
                block.sql.push_str(line);
                open = Some(block);
            }
            (None, None) => {
                let is_comment = line.trim().is_empty() || line.trim_start().starts_with("--");
                if finished.is_empty() && !is_comment {
                    return Err(refused(script.path, MISSING_UP));
                }
            }
        }
    }

    if open.is_some() {
        return Err(refused(script.path, UNPAIRED));
    }
    match finished.len() {
        0 => Err(refused(script.path, MISSING_UP)),
        1 => Ok(finished.remove(0)),
        _ => Ok(joined(&finished)),
    }
}

fn directive(line: &str) -> Option<Directive> {
    let mut words = line.strip_prefix("--")?.split_whitespace();
    match words.next()? {
        "migrate:up" => Some(Directive::Up {
            in_transaction: !words.any(|option| option == "transaction:false"),
        }),
        "migrate:down" => Some(Directive::Down),
        _ => None,
    }
}

/// Returns one script for several blocks, each of which has a transaction of its own or none.
fn joined(blocks: &[UpSection]) -> UpSection {
    let mut sql = String::new();
    for block in blocks {
        // A block's last statement needs no semicolon.
        if block.in_transaction {
            sql += &format!("BEGIN;\n{};\nCOMMIT;\n", block.sql);
        } else {
            sql += &format!("{};\n", block.sql);
        }
    }
    UpSection {
        sql,
        in_transaction: false,
    }
}
