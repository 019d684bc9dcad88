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
pub(super) fn records(page: &[u8]) -> Result<VecDeque<Result<Pair, String>>, String> {
    let mut rest = page;
    let mut records = VecDeque::new();
    // Skip the numbers of the pages before and after this one.
    number(&mut rest)?;
    number(&mut rest)?;
    while !rest.is_empty() {
        let key_bytes = number(&mut rest)?;
        let value_bytes = number(&mut rest)?;
        let more_values = number(&mut rest)?;
        let key = bytes(&mut rest, key_bytes)?;
        let value = bytes(&mut rest, value_bytes)?;
        records.push_back(Ok(Pair {
            key: key.to_vec().into(),
            value: value.to_vec().into(),
            ..Pair::default()
        }));
        for _ in 0..more_values {
            let value_bytes = number(&mut rest)?;
            bytes(&mut rest, value_bytes)?;
            records.push_back(Err(format!(
                "key {} has another value, and a key here has one",
                cell(key)
            )));
        }
    }
    Ok(records)
}

fn number(rest: &mut &[u8]) -> Result<u64, String> {
    variable_number(|| {
        rest.split_off_first()
            .copied()
            .ok_or_else(|| "is damaged: it ends too early".to_owned())
    })
}

fn bytes<'a>(rest: &mut &'a [u8], count: u64) -> Result<&'a [u8], String> {
    let left = rest.len();
    let found = usize::try_from(count)
        .ok()
        .and_then(|count| rest.split_off(..count));
    found.ok_or_else(|| format!("is damaged: {count} bytes should follow, and there are {left}"))
}
