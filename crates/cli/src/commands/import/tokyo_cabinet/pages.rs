//! Reads the pages of a B+ tree.

use std::collections::VecDeque;

use super::variable_number;
use crate::commands::import::keys::Pair;
use crate::output::cell;

/// Returns whether the page with this key contains records. All other pages only refer to further
/// pages, and their keys begin with `#`.
pub(super) fn is_leaf(key: &[u8]) -> bool {
    !key.starts_with(b"#")
}

/// Returns the records of a leaf. A key may have several values. Tokyo Cabinet's `get` returns the
/// first one, so this function returns an error for each further value.
pub(super) fn records(mut page: &[u8]) -> Result<VecDeque<Result<Pair, String>>, String> {
    // Skip the numbers of the pages before and after this one.
    take_number(&mut page)?;
    take_number(&mut page)?;

    let mut records = VecDeque::new();
    while !page.is_empty() {
        let key_bytes = take_number(&mut page)?;
        let value_bytes = take_number(&mut page)?;
        let more_values = take_number(&mut page)?;
        let key = take_bytes(&mut page, key_bytes)?;
        let value = take_bytes(&mut page, value_bytes)?;
        records.push_back(Ok(Pair {
            key: key.to_vec().into(),
            value: value.to_vec().into(),
            ..Pair::default()
        }));

        for _ in 0..more_values {
            let skipped_bytes = take_number(&mut page)?;
            take_bytes(&mut page, skipped_bytes)?;
            records.push_back(Err(format!(
                "key {} has multiple values, but Cirrus stores only one value per key; merge the \
                 values in the source database, and repeat the import",
                cell(key)
            )));
        }
    }
    Ok(records)
}

/// Removes a number from the beginning of the page.
fn take_number(page: &mut &[u8]) -> Result<u64, String> {
    variable_number(|| match page.split_off_first() {
        Some(byte) => Ok(*byte),
        None => Err("is damaged: it ends too early".to_owned()),
    })
}

/// Removes `count` bytes from the beginning of the page.
fn take_bytes<'a>(page: &mut &'a [u8], count: u64) -> Result<&'a [u8], String> {
    let available = page.len();
    let taken = page.split_off(..count as usize);
    taken.ok_or_else(|| {
        format!("is damaged: {count} bytes should follow, and there are {available}")
    })
}
