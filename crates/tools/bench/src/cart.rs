//! The document of `--op cart`, and what a call does to it. `scripts/bench/peers` gives the same
//! two files to the systems that other load generators measure.

use crate::recorder::OperationError;

/// A shopping cart with 20 articles: about 2 KB of JSON.
pub(crate) const DOCUMENT: &str = include_str!("../cart/cart.json");
/// The price of all articles in [`DOCUMENT`].
const FIRST_TOTAL: i64 = 2190;

/// Lua that defines the local function `add_item`.
pub(crate) const ADD_ITEM: &str = include_str!("../cart/add_item.lua");

/// Fails unless the total that a call has returned shows an added article.
pub(crate) fn check_total(total: i64) -> Result<(), OperationError> {
    if total > FIRST_TOTAL {
        return Ok(());
    }
    Err(OperationError::new(
        "WRONG_RESULT",
        format!("a cart's total is {total} after adding an item; expected more than {FIRST_TOTAL}"),
    ))
}
