//! Turns a script's statements into requests.
//!
//! A request is a transaction, and leaves nothing on the node for the next one. So the statements from BEGIN to COMMIT become one request,
//! what the script has set is repeated in each request, and what cannot be repeated is refused.

use cirrus_client::v1::{SqlResult, sql_cell};

use super::effect::{Effect, calls, counts_changes, effect};
use super::tokens::tokens;

/// Maximum length of a transaction's statements, in bytes. The dump of the largest database fits.
const BLOCK_BYTES_MAX: usize = 1 << 30;

/// What a script has set so far.
#[derive(Default)]
pub(super) struct Transactions {
    foreign_keys: bool,
    /// Whether the last statement switched foreign keys off, as a dump does before its BEGIN.
    may_precede_dump: bool,
    last_insert_rowid: i64,
    /// A temporary object that ended with the last request, although the script did not drop it.
    lost: Option<String>,
    open: Option<Block>,
}

/// The statements of a transaction, or a single statement.
#[derive(Default)]
pub(super) struct Block {
    pub(super) statements: Vec<String>,
    /// The COMMIT, if the statements begin and end like a dump.
    pub(super) end_of_dump: Option<String>,
    /// Whether the script began the transaction.
    pub(super) is_explicit: bool,
    pub(super) is_rolled_back: bool,
    /// The open savepoints. If BEGIN opened the transaction, the first one is `None`.
    savepoints: Vec<Option<String>>,
    may_be_dump: bool,
    bytes: usize,
}

/// A block's statements, between those that the shell adds.
pub(super) struct Request {
    pub(super) statements: Vec<String>,
    /// The positions of the block's own statements.
    pub(super) own: std::ops::Range<usize>,
    /// Whether the last statement lists the temporary objects.
    lists_temporary: bool,
}

impl Transactions {
    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Fails, once, if the last transaction has left a temporary object.
    pub(super) fn check_nothing_lost(&mut self) -> Result<(), String> {
        match self.lost.take() {
            Some(name) => {
                Err(format!("the temporary object {name} has ended with its transaction: drop it before COMMIT"))
            }
            None => Ok(()),
        }
    }

    /// Takes the script's next statement. Returns a block if one is complete. Fails if the statement cannot have its effect.
    pub(super) fn take(&mut self, sql: &str) -> Result<Option<Block>, String> {
        self.check_nothing_lost()?;
        let may_be_dump = std::mem::take(&mut self.may_precede_dump);
        let Some(mut block) = self.open.take() else { return self.take_first(sql, may_be_dump) };
        let place = |name| block.savepoints.iter().rposition(|open| open.as_ref() == Some(&name));
        match effect(sql) {
            Effect::Commit => return block.end(false, sql),
            Effect::Rollback => return block.end(true, sql),
            Effect::Savepoint(name) => block.savepoints.push(Some(name)),
            // The node reports unknown savepoints and other mistakes, and then applies nothing.
            Effect::Release(name) => block.savepoints.truncate(place(name).unwrap_or(usize::MAX)),
            Effect::RollbackTo(name) => block.savepoints.truncate(place(name).map_or(usize::MAX, |place| place + 1)),
            _ => {}
        }
        block.push(sql);
        if block.savepoints.is_empty() {
            return block.end(false, sql);
        }
        self.open = Some(block);
        Ok(None)
    }

    fn take_first(&mut self, sql: &str, may_be_dump: bool) -> Result<Option<Block>, String> {
        let mut block = Block { is_explicit: true, may_be_dump, ..Block::default() };
        match effect(sql) {
            Effect::Begin => block.savepoints.push(None),
            Effect::Savepoint(name) => {
                block.savepoints.push(Some(name));
                block.push(sql);
            }
            Effect::ForeignKeys(on) => {
                self.foreign_keys = on.ok_or("PRAGMA foreign_keys takes ON or OFF")?;
                self.may_precede_dump = !self.foreign_keys;
                return Ok(None);
            }
            Effect::Commit | Effect::Rollback | Effect::Release(_) | Effect::RollbackTo(_) => {
                return Err("no transaction is active".to_owned());
            }
            Effect::Malformed => return Err(format!("syntax error in {sql:?}")),
            Effect::CreateTemporary => {
                return Err("a temporary object ends with its transaction: use it between BEGIN and COMMIT".to_owned());
            }
            Effect::Pragma(name) if name == "defer_foreign_keys" => {
                return Err("PRAGMA defer_foreign_keys ends with its transaction: set it after BEGIN".to_owned());
            }
            Effect::Pragma(_) | Effect::Attach | Effect::None => {
                return Ok(Some(Block { statements: vec![sql.to_owned()], ..Block::default() }));
            }
        }
        self.open = Some(block);
        Ok(None)
    }

    /// Whether a statement's answer depends on what the script has set.
    pub(super) fn matters_to(&self, sql: &str) -> bool {
        ["last_insert_rowid", "changes", "total_changes"].into_iter().any(|function| calls(sql, function))
            || self.foreign_keys && tokens(sql).any(|token| token.names("pragma_foreign_keys"))
    }

    /// Returns the request that does what the block would do on the script's own connection. Fails if there is none.
    pub(super) fn request(&self, block: Block) -> Result<Request, String> {
        let (mut has_counted, mut creates_temporary, mut needs_rowid) = (false, false, false);
        for sql in &block.statements {
            match effect(sql) {
                Effect::ForeignKeys(_) => {
                    return Err("PRAGMA foreign_keys has no effect in a transaction: set it before BEGIN".to_owned());
                }
                effect => creates_temporary |= effect == Effect::CreateTemporary,
            }
            if calls(sql, "total_changes") {
                return Err("total_changes() is refused: each transaction has a connection of its own".to_owned());
            }
            if !has_counted && calls(sql, "changes") {
                return Err("changes() needs the statement that it counts in the same BEGIN and COMMIT".to_owned());
            }
            has_counted |= counts_changes(sql);
            // A trigger or a column's default may call it, too.
            needs_rowid |= self.last_insert_rowid != 0 && (counts_changes(sql) || calls(sql, "last_insert_rowid"));
        }
        // No statement of the script can know this name.
        let name = format!("shell_{:x}", rand::random::<u64>());
        let mut statements = Vec::new();
        if self.foreign_keys {
            statements.push("PRAGMA foreign_keys = ON".to_owned());
        }
        if needs_rowid {
            statements.push(format!("CREATE TEMP TABLE {name} (id INTEGER PRIMARY KEY)"));
            statements.push(format!("INSERT INTO {name} VALUES ({})", self.last_insert_rowid));
            statements.push(format!("DROP TABLE {name}"));
        }
        if block.is_rolled_back {
            statements.push(format!("SAVEPOINT {name}"));
        }
        let own = statements.len()..statements.len() + block.statements.len();
        statements.extend(block.statements);
        if block.is_rolled_back {
            statements.push(format!("ROLLBACK TO {name}"));
        }
        if creates_temporary {
            statements.push("SELECT name FROM temp.sqlite_schema WHERE name NOT GLOB 'sqlite_*' LIMIT 1".to_owned());
        }
        Ok(Request { statements, own, lists_temporary: creates_temporary })
    }

    /// Notes what a request has left.
    pub(super) fn answered(&mut self, request: &Request, results: &[SqlResult]) {
        let Some(last) = results.last() else { return };
        self.inserted(last.last_insert_rowid);
        let listed = last.rows.iter().flat_map(|row| &row.cells).next().filter(|_| request.lists_temporary);
        if let Some(sql_cell::Kind::Text(name)) = listed.and_then(|cell| cell.kind.as_ref()) {
            self.lost = Some(name.clone());
        }
    }

    /// Notes the rowid of a transaction's last INSERT, which is 0 if it had none.
    pub(super) fn inserted(&mut self, rowid: i64) {
        if rowid != 0 {
            self.last_insert_rowid = rowid;
        }
    }
}

impl Block {
    fn push(&mut self, sql: &str) {
        self.bytes = self.bytes.saturating_add(sql.len());
        if self.bytes <= BLOCK_BYTES_MAX {
            self.statements.push(sql.to_owned());
        }
    }

    fn end(self, is_rolled_back: bool, last: &str) -> Result<Option<Block>, String> {
        if self.bytes > BLOCK_BYTES_MAX {
            return Err(format!("the transaction has {} bytes, above the limit of {BLOCK_BYTES_MAX}", self.bytes));
        }
        let end_of_dump = (self.may_be_dump && !is_rolled_back).then(|| last.to_owned());
        Ok((!self.statements.is_empty()).then_some(Block { is_rolled_back, end_of_dump, ..self }))
    }
}
