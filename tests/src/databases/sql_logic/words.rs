//! A minimal parser for the text of statements.

/// Returns the words of a statement, in capitals, without quotes and punctuation.
pub(super) fn words(sql: &str) -> impl Iterator<Item = String> {
    sql.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
        .filter(|word| !word.is_empty())
        .map(str::to_uppercase)
}

pub(super) fn first_word(sql: &str) -> String {
    words(sql).next().unwrap_or_default()
}

/// Whether the statement leaves something for later ones, or ends a transaction.
pub(super) fn needs_connection(sql: &str) -> bool {
    matches!(
        &*first_word(sql),
        "BEGIN" | "COMMIT" | "END" | "ROLLBACK" | "SAVEPOINT" | "RELEASE" | "PRAGMA"
    ) || words(sql)
        .take(6)
        .any(|word| word == "TEMP" || word == "TEMPORARY")
}
